package uiserver

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/webui"
)

func resolveTestMap(name string) (protocol.MapID, error) {
	if id, ok := map[string]protocol.MapID{"default": protocol.DefaultMap, "orders": 7}[name]; ok {
		return id, nil
	}
	return 0, protocol.NoSuchMapError(name)
}

func requestData(ctx context.Context, h http.Handler, query string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodGet, webui.PathData+"?"+query, http.NoBody))
	return w
}

func readData(t *testing.T, m kv.Service, query string) (d Data) {
	t.Helper()
	w := requestData(t.Context(), NewDataReader(m, resolveTestMap, nil), "map=default&"+query)
	require.Equal(t, http.StatusOK, w.Code, w.Body)
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &d))
	return d
}

func do(t *testing.T, m kv.Service, op kv.Op) kv.Revision {
	t.Helper()
	res, err := m.Txn(t.Context(), &kv.Txn{Then: []kv.Op{op}})
	require.NoError(t, err)
	return res.Revision
}

func put(key, value string) kv.Op { return kv.Op{Kind: kv.OpPut, Key: key, Value: value} }

func TestData_EndsPageOfLongKeysEarly(t *testing.T) {
	m := fakemap.New("app2")
	for n := range maxRows {
		do(t, m, put(fmt.Sprintf("%0*d", kv.MaxKey, n), ""))
	}

	d := readData(t, m, "")
	require.True(t, d.More)
	require.LessOrEqual(t, len(d.Rows)*kv.MaxKey, maxRowKeyBytes+kv.PageBytes)
}

func TestData_PaginatesList(t *testing.T) {
	m := fakemap.New("app2")
	do(t, m, put("\xff\x00", "\xfe\x01"))
	for n := 1; n <= maxRows+1; n++ {
		do(t, m, put(fmt.Sprintf("a/%03d", n), "v"))
		d := readData(t, m, "prefix=a/")
		require.Len(t, d.Rows, min(n, maxRows))
		require.Equal(t, n > maxRows, d.More)
	}
	require.Equal(t, Data{
		Node: "app2", Revision: 103, CanWrite: true, Delimiter: "/", Breadcrumbs: []Breadcrumb{{"a/", "a/"}},
		Rows: []Row{{Key: "a/101", Name: "101", Revision: 103, Size: 1, Text: "v"}},
	}, readData(t, m, "prefix=a/&after=a/100"))
	require.Empty(t, readData(t, m, "prefix=a/&after=z").Rows)
	require.Equal(t, []Row{{Key: "base64:_wA", Name: "base64:_wA", Revision: 2, Size: 2, Text: "fe 01", Binary: true}},
		readData(t, m, "prefix=base64:_w").Rows)
	for query, status := range map[string]int{
		"map=none": 404, "map=default&key=base64:!": 400, "map=default&delimiter=ab": 400,
		"map=default&db=-1": 400, "map=default&db=15": 200, "map=default&db=16": 400, "map=default&db=x": 400,
		"map=default&prefix=" + strings.Repeat("k", kv.MaxKey): 200, "map=default&prefix=" + strings.Repeat("k", kv.MaxKey+1): 413,
	} {
		require.Equal(t, status, requestData(t.Context(), NewDataReader(m, resolveTestMap, nil), query).Code, query)
	}
}

func TestData_OmitsInternalKeys(t *testing.T) {
	const reserved = redisformat.ReservedPrefix
	m := fakemap.New("app1")
	list := func(query string) (keys []string) {
		for _, row := range readData(t, m, query).Rows {
			keys = append(keys, row.Key)
		}
		return keys
	}

	do(t, m, put("z", "v"))
	for n := range 3 * maxRows {
		do(t, m, put(fmt.Sprintf("%sdb%d/page/%d", reserved, n%3, n), "v"))
	}
	require.Equal(t, []string{"z"}, list("prefix="))
	require.Empty(t, list("prefix="+reserved+"db0/page/"))

	do(t, m, put(reserved+"db2/key/k", "v"))
	require.Equal(t, []string{"z"}, list("delimiter=/"))
	require.Equal(t, []string{"z"}, list("delimiter=:"))
	require.Empty(t, list("prefix="+reserved))
	require.Empty(t, list("db=1"))
	require.Equal(t, []string{reserved + "db2/key/k"}, list("db=2"))
}

func TestData_OffersDatabasesWithKeys(t *testing.T) {
	const reserved = redisformat.ReservedPrefix
	m := fakemap.New("app1")
	for _, key := range []string{"db0/page/1", "db1/page/1", "db2/key/a:b:c", "db2/key/a:d", "db10/key/k"} {
		do(t, m, put(reserved+key, "v"))
	}

	d := readData(t, m, "prefix=a:")
	require.Equal(t, []int{2, 10}, d.Databases)
	require.Equal(t, 2, d.Database)
	require.Equal(t, []Breadcrumb{{"a:", "a:"}}, d.Breadcrumbs)
	require.Equal(t, Row{
		Key: reserved + "db2/key/a:b:", Name: "b:", Folder: true, Prefix: "a:b:", Count: 1, FirstKey: &Excerpt{Size: 1, Text: "c"},
	}, d.Rows[0])
	require.Equal(t, "d", readData(t, m, "prefix=a:&after="+d.Rows[0].Key).Rows[0].Name)
	require.Equal(t, 10, readData(t, m, "key="+reserved+"db10/key/k").Database)

	for _, key := range []string{"a", "z"} {
		do(t, m, put(key, "v"))
		require.Equal(t, []int{0, 2, 10}, readData(t, m, "").Databases, key)
		do(t, m, kv.Op{Kind: kv.OpDelete, Key: key})
	}
}

func TestData_ChoosesDelimiter(t *testing.T) {
	for keys, want := range map[string]string{
		"name":                           "/",
		"/registry/roles/system:node":    "/",
		"config/a host:80":               "/",
		"counter sess:a/b":               ":",
		"a/b understudy-redis/db1/key/k": ":",
	} {
		m := fakemap.New("app1")
		for key := range strings.FieldsSeq(keys) {
			do(t, m, put(key, "v"))
		}
		require.Equal(t, want, readData(t, m, "").Delimiter, keys)
	}
}

// racingReplica calls onRead after each read of key.
type racingReplica struct {
	kv.Service
	key    string
	onRead func()
}

func (r racingReplica) Range(ctx context.Context, request *kv.RangeRequest) (*kv.RangeResult, error) {
	if request.Key == r.key {
		defer r.onRead()
	}
	return r.Service.Range(ctx, request)
}

func TestData_PreviewsValueThatIsBeingDeleted(t *testing.T) {
	m := fakemap.New("app1")
	change := collection.NewLargeString(strings.Repeat("€", kv.MaxValue/2)).Encode("k", collection.DefaultGeometry, 1)
	do(t, m, put(change.Scope.PageKey(change.Name(0)), change.Pages[0])) // A preview must need no other.
	do(t, m, put("k", change.Root))

	deleteAll := func() { do(t, m, kv.Op{Kind: kv.OpDelete, Key: "a", End: kv.NoEnd}) }
	want := Excerpt{Size: 3 * kv.MaxValue / 2, Text: strings.Repeat("€", maxValueBytes/3), Truncated: true}
	require.Equal(t, &Preview{String: &want}, readData(t, racingReplica{m, "k", deleteAll}, "key=k").Open.Preview)

	revision := do(t, m, put("k", change.Root))
	require.Contains(t, readData(t, m, "key=k").Open.Preview.Error, "missing or malformed page")
	require.Nil(t, readData(t, m, "key=k&known="+revision.String()).Open.Preview)
}

func TestData_LimitsConcurrentPreviews(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := fakemap.New("app1")
		change := collection.NewLargeString(strings.Repeat("x", kv.MaxValue+1)).Encode("k", collection.DefaultGeometry, 1)
		page := change.Scope.PageKey(change.Name(0))
		do(t, m, put(page, change.Pages[0]))
		do(t, m, put("k", change.Root))

		var started atomic.Int32
		stall := func() {
			if started.Add(1) <= maxConcurrentPreviews {
				time.Sleep(previewTimeout * 3 / 2)
			}
		}
		handler := NewDataReader(racingReplica{m, page, stall}, resolveTestMap, nil)
		open := func() string { return requestData(t.Context(), handler, "map=default&key=k").Body.String() }

		for range maxConcurrentPreviews {
			go open()
		}
		synctest.Wait()
		require.EqualValues(t, maxConcurrentPreviews, started.Load())

		require.Contains(t, open(), "too many previews")
		require.Contains(t, open(), "xxx", "a slot becomes free during this request")
	})
}

func TestData_ReachesEveryRedisName(t *testing.T) {
	names := []string{":", "::", ":1:key", "a::b", "sess:", "sess:a/b", "sess:abc", "\xff:\xfe", "\xff\xff"}
	for job := range maxRows + 1 {
		names = append(names, fmt.Sprintf("bull:q:%d", job), fmt.Sprintf("bull:q:%d:lock", job))
	}

	for database := range 2 {
		m := fakemap.New("app1")
		var want, got []string
		for _, name := range names {
			key := redisformat.DatabaseFolder(database).KeyPrefix() + name
			do(t, m, put(key, "v"))
			want = append(want, kv.KeyText(key))
		}

		var visit func(prefix, after string)
		visit = func(prefix, after string) {
			d := readData(t, m, "prefix="+prefix+"&after="+after)
			require.Equal(t, colon, d.Delimiter)
			for _, row := range d.Rows {
				if row.Folder {
					visit(row.Prefix, "")
				} else {
					got = append(got, row.Key)
				}
			}
			if d.More {
				visit(prefix, d.Rows[len(d.Rows)-1].Key)
			}
		}
		visit("", "")
		require.ElementsMatch(t, want, got)
	}
}

func TestData_ListsByFolder(t *testing.T) {
	m := fakemap.New("app1")
	for _, key := range []string{"a/", "a//x", "a/b", "a/b/1", "a/b/2", "a/\xff/x", "z"} {
		do(t, m, put(key, "v"))
	}

	for query, want := range map[string][]string{
		"prefix=":              {"folder a/", "z"},
		"after=a/":             {"z"},
		"prefix=a/":            {"a/", "folder /", "b", "folder b/", "folder base64:_y8"},
		"prefix=a/b":           {"b", "folder b/"},
		"prefix=base64:YS__Lw": {"x"},
	} {
		var names []string
		for _, row := range readData(t, m, query).Rows {
			if row.Folder {
				row.Name = "folder " + row.Name
			}
			names = append(names, row.Name)
		}
		require.Equal(t, want, names, query)
	}

	require.Equal(t, []Breadcrumb{{"a/", "a/"}, {"a//", "/"}}, readData(t, m, "prefix=a//x").Breadcrumbs)
	require.Equal(t, []Breadcrumb{{"a/", "a/"}, {"base64:YS__Lw", "base64:_y8"}}, readData(t, m, "prefix=base64:YS__Lw").Breadcrumbs)
	require.Len(t, readData(t, m, "prefix="+strings.Repeat("/", kv.MaxKey)).Breadcrumbs, maxBreadcrumbs)
}

func TestData_GroupsSessionsByColon(t *testing.T) {
	const django = ":1:django.contrib.sessions.cache"
	m := fakemap.New("app1")
	do(t, m, put("config/flags:beta", "v"))
	for i := range maxRows + 1 {
		for _, prefix := range []string{"sess:", "PHPREDIS_SESSION:", django} {
			do(t, m, put(fmt.Sprintf("%s%03d", prefix, i), "v"))
		}
	}

	for query, want := range map[string][]string{
		"":                             {":1:", "PHPREDIS_SESSION:", "config/flags:", "sess:"},
		"&after=PHPREDIS_SESSION:":     {"config/flags:", "sess:"},
		"&prefix=:":                    {"1:"},
		"&prefix=" + django + "100":    {"django.contrib.sessions.cache100"},
		"&prefix=sess:&after=sess:099": {"100"},
	} {
		var names []string
		for _, row := range readData(t, m, "delimiter=:"+query).Rows {
			names = append(names, row.Name)
			require.Equal(t, strings.HasSuffix(row.Name, ":"), row.Folder, row.Name)
		}
		require.Equal(t, want, names, query)
	}
	require.Equal(t, []Breadcrumb{{":", ":"}, {":1:", "1:"}}, readData(t, m, "delimiter=:&prefix="+django).Breadcrumbs)
}

// countingReplica counts reads.
type countingReplica struct {
	noPrimary
	reads int
}

func (c *countingReplica) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	c.reads++
	return c.Service.Range(ctx, r)
}

func TestData_ListsTTLsInOneRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := fakemap.New("app1")
		do(t, m, kv.Op{Kind: kv.OpGrant, Lease: 7, TTL: time.Hour})
		do(t, m, kv.Op{Kind: kv.OpPut, Key: "a/folder", TTL: time.Hour})
		do(t, m, kv.Op{Kind: kv.OpPut, Key: "deadline", TTL: time.Minute})
		do(t, m, kv.Op{Kind: kv.OpPut, Key: "leased", Lease: 7})
		do(t, m, put("permanent", "v"))
		time.Sleep(20 * time.Second)
		list := func(replica kv.Service) (all []Expiry) {
			for _, row := range readData(t, replica, "delimiter=/").Rows {
				all = append(all, row.Expiry)
			}
			return all
		}

		start := time.Now()
		replica := &countingReplica{noPrimary: noPrimary{m}}
		require.Equal(t, []Expiry{{}, {HasDeadline: true, RemainingMS: 40_000}, {HasLease: true, TTL: 3600}, {}}, list(replica))
		require.Equal(t, 4, replica.reads, "one read each for the keys with their TTLs, the folder, the databases and the caches")
		require.Zero(t, time.Since(start), "the list must not wait for the primary")
	})
}

func TestData_LimitsListBytes(t *testing.T) {
	m := fakemap.New("app2")
	for i := range 4 {
		do(t, m, put(fmt.Sprint(i), strings.Repeat("x", kv.MaxValue)))
	}
	d := readData(t, m, "prefix=")
	require.Len(t, d.Rows, 3)
	require.True(t, d.More)
}

func TestNewValue_Truncates(t *testing.T) {
	for _, c := range []struct {
		value, text string
		truncated   bool
	}{
		{"", "", false},
		{"12345", "12345", false},
		{"123456", "123456", false},
		{"1234567", "123456", true},
		{"12345é", "12345", true},
		{"\xff1", "ff 31", false},
		{"\xff1\x00", "ff 31", true},
		{"\xff12345", `\xff12345`, false},
		{"\xff123456", `\xff12345`, true},
	} {
		v := newValue(&kv.Entry{Value: c.value}, 6)
		require.Equal(t, []any{c.text, c.truncated, len(c.value)}, []any{v.Text, v.Truncated, int(v.Size)})
	}
}

func TestData_IncludesKeyHistory(t *testing.T) {
	m := fakemap.New("app1")
	require.Equal(t, &Key{}, readData(t, m, "key=k").Open)
	var last kv.Revision
	for n := 1; n <= maxHistory+2; n++ {
		do(t, m, put("other", ""))
		last = do(t, m, put("k", fmt.Sprint(n)))
		k := readData(t, m, "key=k").Open
		require.Equal(t, []any{fmt.Sprint(n), uint64(n), false}, []any{k.Text, k.Writes, k.Compacted})
		require.Len(t, k.History, min(n-1, maxHistory))
		for i, v := range k.History {
			require.Equal(t, []any{fmt.Sprint(n - 1 - i), last - kv.Revision(2+2*i)}, []any{v.Text, v.Revision})
		}
	}
	k := readData(t, m, "key=k&known="+last.String()).Open
	require.Equal(t, []any{true, "", 0}, []any{k.Unchanged, k.Text, len(k.History)})

	do(t, m, kv.Op{Kind: kv.OpCompact, At: last - 1})
	k = readData(t, m, "key=k").Open
	require.Len(t, k.History, 1)
	require.True(t, k.Compacted)
}

// noPrimary serves reads from a replica, but blocks on lease queries.
type noPrimary struct{ kv.Service }

func (n noPrimary) Lease(ctx context.Context, _ *kv.LeaseRequest) (*kv.LeaseResult, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestData_ReportsDeadlineWithoutPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := fakemap.New("app1")
		do(t, m, kv.Op{Kind: kv.OpPut, Key: "k", Value: "v", TTL: time.Minute})
		time.Sleep(20 * time.Second)

		start := time.Now()
		k := readData(t, noPrimary{m}, "key=k").Open
		require.Equal(t, []any{true, false, int64(40_000)}, []any{k.HasDeadline, k.HasLease, k.RemainingMS})
		require.Zero(t, time.Since(start))
	})
}

func TestData_OnlyLeaseTimeNeedsPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := fakemap.New("app1")
		do(t, m, kv.Op{Kind: kv.OpGrant, Lease: 7, TTL: time.Minute})
		do(t, m, kv.Op{Kind: kv.OpPut, Key: "k", Value: "v", Lease: 7})
		k := readData(t, m, "key=k").Open
		require.Equal(t, []any{true, int64(60), int64(60_000)}, []any{k.HasLease, k.TTL, k.RemainingMS})
		start := time.Now()
		k = readData(t, noPrimary{m}, "key=k").Open
		require.Equal(t, []any{"v", true, int64(0), detailTimeout}, []any{k.Text, k.HasLease, k.TTL, time.Since(start)})
	})
}

func TestData_RequiresMapPermission(t *testing.T) {
	for _, permission := range []protocol.Permission{protocol.PermRead, protocol.PermWrite} {
		password, hash := access.NewPassword("ann")
		guard := access.NewGuard()
		guard.Users.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "ann", Grants: grants.OneMap(permission, 7), Passwords: [][]byte{hash}}}})
		h := guard.Handler(NewDataReader(fakemap.New("app1"), resolveTestMap, guard.Users))
		for name, want := range map[string]string{
			"orders": fmt.Sprintf(`"can_write":%t`, permission == protocol.PermWrite), "default": "forbidden",
			"none": "forbidden", "default&key=k&lookup=a": "forbidden", "default&" + windowParams(&Key{}, 0): "forbidden",
		} {
			r := httptest.NewRequestWithContext(access.WithPeer(t.Context(), access.Peer{Encrypted: true}), http.MethodGet,
				"https://127.0.0.1"+webui.PathData+"?map="+name, http.NoBody)
			r.Header.Set("Authorization", access.Authorization("ann", password))
			w := httptest.NewRecorder()
			h.ServeHTTP(w, r)
			require.Contains(t, w.Body.String(), want, name)
		}
	}
}
