package uiserver

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// The folder separators that the user can choose from.
const (
	slash = "/"
	colon = ":"
)

// Limits for [webui.PathData].
const (
	maxRows        = 100
	maxRowBytes    = 4 << 20   // the list is cut short once its values reach this size
	maxRowKeyBytes = 128 << 10 // or its keys this one, because they are sent in full
)

// Limits on what the web UI shows for a key.
const (
	maxPreviewBytes = 120      // bytes per value in a list
	maxValueBytes   = 64 << 10 // bytes of the open key's value
	maxHexBytes     = 1 << 10  // the same for a value shown as hex
	maxHistory      = 10       // previous values of the open key

	// detailTimeout limits the lookups of previous values, of a lease's remaining TTL and of a page's folder counts. On
	// timeout, for example while there is no primary, the keys are shown without them.
	detailTimeout = time.Second
)

// Data is the web UI's view of one replica of a map: one page of a folder, and optionally one open key.
type Data struct {
	Node        string       `json:"node"` // the node whose replica was read
	Revision    kv.Revision  `json:"revision"`
	Breadcrumbs []Breadcrumb `json:"breadcrumbs,omitempty"` // the folders in the prefix, outermost first
	Rows        []Row        `json:"rows"`
	More        bool         `json:"more"` // another page follows
	Open        *Key         `json:"open,omitempty"`
	CanWrite    bool         `json:"can_write"`
	Caches      []Cache      `json:"caches,omitempty"`

	Delimiter string `json:"delimiter"`
	Database  int    `json:"database"`            // the listed Redis database; 0 contains all ordinary keys
	Databases []int  `json:"databases,omitempty"` // those that have keys, if the map is known to contain Redis data

	// Counts has the DBSIZE of each database. It is set only on request, and then all other fields are zero.
	Counts []int `json:"counts,omitempty"`
}

// Breadcrumb is a folder that contains the listed keys.
type Breadcrumb struct {
	Prefix string `json:"prefix"` // within the database
	Name   string `json:"name"`   // Prefix relative to the parent folder
}

// Row is a key or a subfolder in the list.
type Row struct {
	Key    string `json:"key"`
	Name   string `json:"name"`             // Key relative to the listed folder, unless it equals that folder
	Folder bool   `json:"folder,omitempty"` // Key is a prefix, and Value is zero
	Prefix string `json:"prefix,omitempty"` // the folder to open, within the database: Key or its only subfolder
	// Count is the number of keys in a folder and its subfolders, or 0 if it is unknown. FirstKey is the name of the first
	// one, relative to Prefix. Like all names, its text is encoded with [kv.KeyText].
	Count    int      `json:"count,omitempty"`
	FirstKey *Excerpt `json:"first_key,omitempty"`
	Value
	Expiry
}

// Expiry describes when a key expires. It is zero for a permanent key.
type Expiry struct {
	HasDeadline bool  `json:"has_deadline,omitempty"`
	HasLease    bool  `json:"has_lease,omitempty"`
	TTL         int64 `json:"ttl"` // the lease's granted TTL in seconds; 0 if unknown
	// RemainingMS is a lower bound on the time until expiry. Only the primary times leases, and asking it takes a request
	// per lease, so a [Row] has this field only for a deadline.
	RemainingMS int64 `json:"remaining_ms"`
}

// DataReader is the handler for [webui.PathData]. It is safe for concurrent use.
type DataReader struct {
	// MapSize asks a map's primary for its size. If it is nil, the usage of caches is unknown.
	MapSize func(ctx context.Context, id protocol.MapID, name string) (wire.MapSize, error)

	maps       kv.Service
	resolveMap func(string) (protocol.MapID, error)
	users      *access.Users

	previewSlots chan struct{} // semaphore
}

// NewDataReader returns a handler that reads from maps. resolveMap resolves a map name to its ID.
func NewDataReader(maps kv.Service, resolveMap func(string) (protocol.MapID, error), users *access.Users) *DataReader {
	return &DataReader{
		maps: maps, resolveMap: resolveMap, users: users,
		previewSlots: make(chan struct{}, maxConcurrentPreviews),
	}
}

// ServeHTTP implements [http.Handler].
func (d *DataReader) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if err := d.serve(w, r); err != nil {
		httpx.WriteError(w, err)
	}
}

func (d *DataReader) serve(w http.ResponseWriter, r *http.Request) error {
	data, err := d.read(r.Context(), r.URL.Query())
	if err != nil {
		return err
	}
	text, err := json.Marshal(data)
	if err != nil {
		return fmt.Errorf("encode response: %w", err)
	}
	httpx.WriteJSON(w, http.StatusOK, text)
	return nil
}

// read authorizes the user and executes the query.
func (d *DataReader) read(ctx context.Context, q url.Values) (*Data, error) {
	id, mapErr := d.resolveMap(q.Get("map"))
	if mapErr != nil {
		id = protocol.NoMapID // A user restricted to one map must not discover which others exist.
	}
	if err := d.users.CheckRead(ctx, id); err != nil {
		d.users.AuditDenial(ctx, "read", "map "+q.Get("map"), err)
		return nil, err
	}
	if mapErr != nil {
		return nil, mapErr
	}

	keys := map[string]string{}
	for _, name := range []string{"prefix", "after", "key"} {
		var err error
		if text := q.Get(name); text != "" {
			if keys[name], err = kv.ParseKeyText(text); err != nil {
				return nil, err
			}
		}
	}

	reader := staleReader{Service: d.maps, id: id, previewSlots: d.previewSlots}
	if q.Has("counts") {
		counts, err := reader.keyCounts(ctx)
		return &Data{Counts: counts}, err
	}

	databases, err := reader.databases(ctx)
	if err != nil {
		return nil, err
	}
	database, err := chooseDatabase(q.Get("db"), keys["key"], databases)
	if err != nil {
		return nil, err
	}
	delimiter, err := reader.chooseDelimiter(ctx, q.Get("delimiter"), databases)
	if err != nil {
		return nil, err
	}

	data, err := reader.list(ctx, database, keys["prefix"], delimiter, keys["after"])
	if err != nil {
		return nil, err
	}
	data.Databases = databases
	data.CanWrite = d.users.CheckWrite(ctx, id) == nil

	if data.Caches, err = reader.caches(ctx); err != nil {
		return nil, err
	}
	d.addUsage(ctx, id, q.Get("map"), data.Caches)

	if keys["key"] != "" {
		data.Open, err = reader.open(ctx, keys["key"], q)
	}
	return data, err
}

// staleReader reads one map at the stale consistency level, so a node serves from its local replica even without a
// primary. A process without a replica forwards the read. These reads are not counted as client requests.
type staleReader struct {
	kv.Service
	id           protocol.MapID
	previewSlots chan struct{} // shared by all requests
}

// list returns the first page of a database's keys and subfolders whose names have prefix, and that sort after the
// stored key after.
func (r staleReader) list(ctx context.Context, database int, prefix, delimiter, after string) (*Data, error) {
	folder := prefix[:strings.LastIndex(prefix, delimiter)+1]
	data := &Data{
		Database: database, Delimiter: delimiter, Breadcrumbs: breadcrumbs(folder, delimiter), Rows: []Row{}, More: true,
	}

	databasePrefix := redisformat.DatabaseFolder(database).KeyPrefix()
	prefix = databasePrefix + prefix
	isHidden := func(key string) bool { return database == 0 && strings.HasPrefix(key, redisformat.ReservedPrefix) }

	// A read with a delimiter returns at most kv.PageBytes, so large values need several reads.
	var keyBytes, valueBytes int
	var subfolders []subfolder
	for data.More && len(data.Rows) < maxRows && keyBytes < maxRowKeyBytes && valueBytes < maxRowBytes {
		query := kv.RangeRequest{
			Map: r.id, Key: prefix, End: kv.PrefixEnd(prefix), Limit: maxRows - len(data.Rows),
			Prefix: prefix, Delimiter: delimiter, Consistency: kv.Stale, Uncounted: true, WithTTLs: true,
		}
		if after != "" {
			query.StartAfter(after)
		}
		if isHidden(query.Key) {
			skipReserved(&query)
		}
		res, err := r.Range(ctx, &query)
		if err != nil {
			return nil, err
		}

		data.Node = res.Node
		data.Revision = res.Revision
		data.More = res.More
		for i, e := range res.Entries {
			after = e.Key
			if isHidden(e.Key) {
				continue
			}

			name := strings.TrimPrefix(e.Key, databasePrefix)
			row := Row{
				Key:    kv.KeyText(e.Key),
				Name:   kv.KeyText(cmp.Or(strings.TrimPrefix(name, folder), name)),
				Value:  newValue(e, maxPreviewBytes),
				Expiry: newExpiry(res, i),
			}
			if _, isFolder := query.Folder(e.Key); isFolder {
				subfolders = append(subfolders, subfolder{len(data.Rows), strings.Clone(e.Key)})
			}

			data.Rows = append(data.Rows, row)
			keyBytes += len(e.Key)
			valueBytes += len(e.Value)
		}
		res.Close()
	}

	ctx, cancel := context.WithTimeout(ctx, detailTimeout)
	defer cancel()
	for _, s := range subfolders {
		data.Rows[s.row] = r.folderRow(ctx, s.key, databasePrefix, folder, delimiter)
	}
	return data, nil
}

// skipReserved moves the start of a range behind the Redis layer's prefix.
func skipReserved(query *kv.RangeRequest) {
	query.Key = kv.PrefixEnd(redisformat.ReservedPrefix)
	if query.End != kv.NoEnd {
		query.Key = min(query.Key, query.End)
	}
}

// newExpiry returns the expiry of entry i of a page that was read with [kv.RangeRequest.WithTTLs].
func newExpiry(page *kv.RangeResult, i int) Expiry {
	lease := page.Entries[i].Lease
	if lease == 0 {
		return Expiry{}
	}
	if lease == kv.DeadlineLease {
		return Expiry{HasDeadline: true, RemainingMS: page.Details.TTLs[i].Milliseconds()}
	}
	return Expiry{HasLease: true, TTL: int64(page.Details.TTLs[i] / time.Second)}
}

// maxBreadcrumbs bounds the size of the breadcrumbs, which is otherwise quadratic in the depth of the folder.
const maxBreadcrumbs = 32

// breadcrumbs splits folder into its levels. The last one stands for all levels beyond [maxBreadcrumbs].
func breadcrumbs(folder, delimiter string) (crumbs []Breadcrumb) {
	end := 0
	for _, name := range strings.SplitAfterN(folder, delimiter, maxBreadcrumbs) {
		if name != "" {
			end += len(name)
			crumbs = append(crumbs, Breadcrumb{Prefix: kv.KeyText(folder[:end]), Name: kv.KeyText(name)})
		}
	}
	return crumbs
}
