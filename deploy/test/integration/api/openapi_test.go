//go:build full && !race

// The OpenAPI library is slow to compile, and these tests do not target data races.

package api

import (
	"bufio"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/getkin/kin-openapi/openapi3filter"
	"github.com/getkin/kin-openapi/routers"
	"github.com/getkin/kin-openapi/routers/gorillamux"
	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/api/httpapi"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

func loadOpenAPI(t *testing.T) *openapi3.T {
	t.Helper()
	doc, err := openapi3.NewLoader().LoadFromData(openAPIFile())
	require.NoError(t, err)
	require.NoError(t, doc.Validate(t.Context()))
	return doc
}

func TestOpenAPI_ListsAllErrorCodes(t *testing.T) {
	t.Parallel()
	schema := loadOpenAPI(t).Components.Schemas["ErrorCode"].Value
	var codes []any
	var want, table []string
	for _, code := range append(slices.Collect(maps.Keys(problem.Codes())), "internal") {
		codes, want = append(codes, string(code)), append(want, fmt.Sprint(httpx.Status(code), " ", code))
	}
	require.ElementsMatch(t, codes, schema.Enum)
	for _, row := range regexp.MustCompile(`(?m)^\| (\d+) \| (.*) \|$`).FindAllStringSubmatch(schema.Description, -1) {
		for code := range strings.SplitSeq(row[2], ", ") {
			table = append(table, row[1]+" "+strings.Trim(code, "`"))
		}
	}
	require.ElementsMatch(t, append(want, "405 bad_request"), table)
}

// The test triggers every response that the specification lists for each operation, and validates both requests and
// responses against it.
func TestOpenAPI_MatchesRealResponses(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	doc := loadOpenAPI(t)
	for _, schema := range doc.Components.Schemas {
		if len(schema.Value.Properties) > 0 { // Clients must accept new fields, but the spec must list all current ones.
			schema.Value.AdditionalProperties.Has = new(false)
		}
	}
	router, err := gorillamux.NewRouter(doc)
	require.NoError(t, err)
	o := framework.Options{Nodes: 2, Secret: true, Node: func(_ string, o *appnode.Options) { o.MaxBytes = 10_000 }}
	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		f := &openAPIFixture{Cluster: c, doc: doc, router: router, seen: map[string]bool{}}
		f.comparePaths()
		for _, base := range defaultMapURLs {
			f.useKeys(base)
			f.useWatch(base)
			f.readCompacted(base)
		}
		f.useMaps()
		f.useChecks()
		f.loseNodes()

		var missing []string
		for _, path := range doc.Paths.Map() {
			for _, operation := range path.Operations() {
				for status := range operation.Responses.Map() {
					if name := operation.OperationID + " " + status; !f.seen[name] {
						missing = append(missing, name)
					}
				}
			}
		}
		require.Equal(t, []string{"checkLive 503"}, missing, "only a deadlocked replica produces this response")
	})
}

// defaultMapURLs are the two base URLs of the default map.
var defaultMapURLs = []string{framework.MonitorAddress + "/v1", framework.MonitorAddress + "/v1/maps/default"}

var roleChecks = []string{"/primary", "/replica", "/standby", "/read-only"}

// openAPIFixture sends requests and validates them and their responses against the OpenAPI specification.
type openAPIFixture struct {
	*framework.Cluster
	doc    *openapi3.T
	router routers.Router
	seen   map[string]bool // "OPERATION STATUS" for each response
}

// expect sends a request as root and checks the response.
func (f *openAPIFixture) expect(status int, method, url, body string, header ...string) framework.Response {
	f.T.Helper()
	return f.expectFor(f.HTTP, status, method, url, body, header...)
}

func (f *openAPIFixture) expectFor(c *framework.HTTPClient, status int, method, url, body string, header ...string) framework.Response {
	f.T.Helper()
	resp := c.Send(method, url, body, header...)
	f.check(resp, status, method, url, body, header...)
	return resp
}

// check asserts that a response has the given status and conforms to the specification. The request must conform too,
// unless the status is 400.
func (f *openAPIFixture) check(resp framework.Response, status int, method, url, body string, header ...string) {
	f.T.Helper()
	what := fmt.Sprintf("%s %.80s: %.300s", method, url, resp.Body)
	require.NoError(f.T, resp.Err, what)
	require.Equal(f.T, status, resp.Status, what)
	r, err := http.NewRequestWithContext(f.T.Context(), method, "http://"+url, strings.NewReader(body))
	require.NoError(f.T, err)
	for pair := range slices.Chunk(header, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	r.Header.Set("Content-Type", "application/json")
	if method == http.MethodPut {
		r.Header.Set("Content-Type", "application/octet-stream")
	}
	route, parameters, err := f.router.FindRoute(r)
	require.NoError(f.T, err, what)
	options := &openapi3filter.Options{
		IncludeResponseStatus: true, SkipSettingDefaults: true, AuthenticationFunc: openapi3filter.NoopAuthenticationFunc,
		ExcludeResponseBody: resp.Header.Get("Content-Type") == httpx.EventsType, // useWatch checks the events
	}
	request := &openapi3filter.RequestValidationInput{Request: r, PathParams: parameters, Route: route, Options: options}
	if status != http.StatusBadRequest {
		require.NoError(f.T, openapi3filter.ValidateRequest(f.T.Context(), request), what)
		f.requireKnownParameters(r, route)
	}
	response := &openapi3filter.ResponseValidationInput{RequestValidationInput: request, Status: status, Header: resp.Header, Options: options}
	require.NoError(f.T, openapi3filter.ValidateResponse(f.T.Context(), response.SetBodyBytes(resp.Body)), what)

	listed := strconv.Itoa(status)
	if route.Operation.Responses.Value(listed) == nil {
		listed = "default"
	}
	f.seen[route.Operation.OperationID+" "+listed] = true
	known := strings.Fields("Date Connection Content-Type Content-Length Cache-Control X-Accel-Buffering " +
		"Cross-Origin-Resource-Policy X-Content-Type-Options")
	for name := range route.Operation.Responses.Value(listed).Value.Headers {
		known = append(known, http.CanonicalHeaderKey(name))
	}
	require.Subset(f.T, known, slices.Collect(maps.Keys(resp.Header)), what)
}

// requireKnownParameters fails on any parameter that the specification omits, which the validator would ignore.
func (f *openAPIFixture) requireKnownParameters(r *http.Request, route *routers.Route) {
	f.T.Helper()
	known := []string{"Content-Type", "Authorization"}
	for _, p := range route.Operation.Parameters {
		known = append(known, p.Value.Name, http.CanonicalHeaderKey(p.Value.Name))
	}
	require.Subset(f.T, known, slices.AppendSeq(slices.Collect(maps.Keys(r.Header)), maps.Keys(r.URL.Query())), r.URL)
}

// comparePaths compares the specification's paths with the monitor's index, and its methods with the Allow headers.
func (f *openAPIFixture) comparePaths() {
	operatorPaths := regexp.MustCompile(`^/(internal|page|metrics|debug/pprof|` +
		`v1/(status|history|events|explain|rebuild|freeze|users|clock|waited|proxy-report))\b`)
	index, _, _ := strings.Cut(string(f.HTTP.Send("GET", framework.MonitorAddress+"/", "").Body), "\nAdmin requests\n")
	var paths []string
	for _, found := range regexp.MustCompile(`(?m)^[A-Z ]+ (/\S+)`).FindAllStringSubmatch(index, -1) {
		path := strings.NewReplacer("/kv/*", "/kv/{key}", "/ttl/*", "/ttl/{key}", "{name}", "{map}").Replace(found[1])
		if operatorPaths.MatchString(path) || path == "/v1/maps/{map}/*" {
			continue
		}
		paths = append(paths, path)
		if httpapi.Handles(path) {
			paths = append(paths, strings.Replace(path, "/v1", "/v1/maps/{map}", 1))
		}
	}
	require.ElementsMatch(f.T, paths, f.doc.Paths.InMatchingOrder())
	for path, item := range f.doc.Paths.Map() {
		resp := f.HTTP.Send("TRACE", framework.MonitorAddress+strings.NewReplacer("{map}", "default", "{key}", "k").Replace(path), "")
		require.Equal(f.T, http.StatusMethodNotAllowed, resp.Status, path)
		allowed := strings.Split(strings.Replace(resp.Header.Get("Allow"), ", OPTIONS", "", 1), ", ")
		require.ElementsMatch(f.T, allowed, slices.Collect(maps.Keys(item.Operations())), path)
	}
}

// openAPIWrites lists the method, path and body of each write operation.
var openAPIWrites = [][3]string{
	{"PUT", "/kv/w", "1"},
	{"POST", "/kv/w?increment=1&ttl=60"},
	{"POST", "/kv/w?touch=1h"},
	{"POST", "/txn", `{"then": [{"key": "w", "increment": "-1"}]}`},
	{"DELETE", "/kv/w"},
	{"DELETE", "/kv?prefix=w&yes=w"},
	{"PATCH", "/state", `{"w": "1", "x": null}`},
	{"POST", "/txn", `{"then": [{"key": "w", "base64": "/w==", "ttl": "1h"}, {"key": "x", "delete": true}]}`},
}

// openAPIWriteStatuses lists the expected statuses when openAPIWrites are sent in order.
var openAPIWriteStatuses = []int{204, 200, 200, 200, 204, 200, 200, 204}

func (f *openAPIFixture) useKeys(base string) {
	key := base + "/kv/a%2F%FF"
	tag := f.expect(204, "PUT", key+"?ttl=1h", "\xff\x00", "If-None-Match", "*").Header.Get("ETag")
	f.expect(204, "PUT", base+"/kv/empty", "", wire.HeaderKey, base)
	f.expect(200, "GET", key, "", wire.HeaderConsistency, wire.Session, wire.HeaderRevision, strings.Trim(tag, `"`))
	f.expect(304, "GET", key, "", "If-None-Match", tag)
	for _, method := range []string{"GET", "PUT", "DELETE"} {
		f.expect(412, method, key, "", "If-Match", `"1"`)
	}
	f.expect(412, "POST", key+"?touch=1h", "", "If-Match", `"1"`)
	f.expect(200, "GET", base+"/ttl/a%2F%FF", "")
	f.expect(200, "GET", base+"/kv?delimiter=/", "")
	f.expect(404, "GET", base+"/ttl/none", "")
	f.expect(404, "PUT", base+"/kv/none?ttl=keep", "")
	f.expect(404, "POST", base+"/kv/none?touch=1h", "")
	f.expect(404, "GET", base+"/kv/none", "")
	f.expect(404, "DELETE", base+"/kv/none", "")
	require.Contains(f.T, string(f.expect(200, "GET", base+"/kv?limit=1", "").Body), `"next"`)
	f.expect(200, "GET", base+"/kv?prefix=e&after=a", "")
	f.expect(200, "GET", base+"/state?from=standby", "")
	f.expect(204, "PATCH", base+"/state", `{"b": "1"}`, "Prefer", "return=minimal")
	f.expect(412, "POST", base+"/txn", `{"if": [{"key": "b", "etag": "1"}, {"key": "b", "exists": true}, {"key": "b", "value": "1"},
		{"key": "b", "base64": "MQ=="}], "then": [{"key": "b", "value": "2"}]}`)
	for i, w := range openAPIWrites {
		for range 2 {
			f.expect(openAPIWriteStatuses[i], w[0], base+w[1], w[2], wire.HeaderKey, fmt.Sprint(base, i))
		}
		f.expect(422, w[0], base+w[1], w[2], wire.HeaderKey, base)
	}
	for _, path := range []string{"/kv/k", "/ttl/k", "/kv", "/state", "/watch"} {
		f.expect(400, "GET", base+path+"?unknown=1", "")
	}
	f.expect(413, "PUT", base+"/kv/"+strings.Repeat("k", 8193), "")
	f.expect(507, "PUT", base+"/kv/large", strings.Repeat("v", 10_000))
	f.expect(200, "DELETE", base+"/kv?prefix=&yes=default", "")
}

// useWatch validates the payloads of a snapshot event and a batch event.
func (f *openAPIFixture) useWatch(base string) {
	const change = `{"then": [{"key": "a", "value": "1"}, {"key": "b", "base64": "/w=="}, {"key": "c", "delete": true}]}`
	f.expect(204, "POST", base+"/txn", strings.Replace(change, `"delete": true`, `"value": ""`, 1))
	res, err := f.HTTP.HTTP.Get("http://" + base + "/watch?prefix=")
	require.NoError(f.T, err)
	defer res.Body.Close()
	f.check(framework.Response{Status: res.StatusCode, Header: res.Header}, 200, "GET", base+"/watch?prefix=", "")
	require.Equal(f.T, httpx.EventsType, res.Header.Get("Content-Type"))
	f.expect(204, "POST", base+"/txn", change)
	lines := bufio.NewScanner(res.Body)
	for _, event := range [][2]string{{"snapshot", "SnapshotEvent"}, {"batch", "BatchEvent"}} {
		for lines.Text() != "event: "+event[0] {
			require.True(f.T, lines.Scan())
		}
		require.True(f.T, lines.Scan())
		var data any
		require.NoError(f.T, json.Unmarshal([]byte(strings.TrimPrefix(lines.Text(), "data: ")), &data))
		require.NoError(f.T, f.doc.Components.Schemas[event[1]].Value.VisitJSON(data))
	}
}

func (f *openAPIFixture) readCompacted(base string) {
	revision := f.expect(204, "PUT", base+"/kv/a", "2").Header.Get(wire.HeaderRevision)
	resp := f.HTTP.Send("POST", framework.MonitorAddress+"/v3/kv/compaction", `{"revision": "`+revision+`"}`)
	require.Equal(f.T, http.StatusOK, resp.Status, "%s", resp.Body)
	for _, path := range []string{"/kv/a?revision=2", "/kv?revision=2", "/state?revision=2", "/watch?since=2"} {
		f.expect(410, "GET", base+path, "")
	}
}

func (f *openAPIFixture) useMaps() {
	const all = framework.MonitorAddress + "/v1/maps"
	f.expect(200, "POST", all, `{"name": "orders"}`)
	f.expect(409, "POST", all, `{"name": "orders"}`)
	f.expect(400, "POST", all, `{"name": "a b"}`)
	f.expect(200, "PATCH", all+"/orders", `{"limit": 2000000}`)
	f.expect(400, "PATCH", all+"/orders", `{"limit": 1}`)
	f.expect(404, "PATCH", all+"/none", `{"limit": 0}`)
	f.expect(200, "GET", all, "")
	f.expect(200, "GET", all+"/orders", "")
	f.expect(200, "GET", framework.NodeAt("app1")+"/v1/maps/default", "")
	f.expect(404, "GET", all+"/none", "")
	f.expect(404, "GET", all+"/none/kv", "")
	f.expect(404, "DELETE", all+"/none?yes=none", "")

	ann := f.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: "write", Map: "orders"})
	for _, url := range []string{all, all + "/orders", all + "/orders/kv", framework.MonitorAddress + httpapi.PathOpenAPI} {
		f.expectFor(ann.HTTPClient, 401, "GET", url, "")
		f.expectFor(ann.HTTPClient, 200, "GET", url, "", "Authorization", "Bearer "+ann.Password)
	}
	basic := []string{"Authorization", access.Authorization(ann.Name, ann.Password)}
	f.expectFor(ann.HTTPClient, 403, "DELETE", all+"/orders?yes=orders", "", basic...)
	for i, w := range openAPIWrites {
		f.expectFor(ann.HTTPClient, openAPIWriteStatuses[i], w[0], all+"/orders"+w[1], w[2], basic...)
		f.expectFor(ann.HTTPClient, 403, w[0], all+"/default"+w[1], w[2], basic...)
	}
	f.expectFor(ann.HTTPClient, 200, "GET", all+"/orders/ttl/w", "", basic...)
	f.expectFor(ann.HTTPClient, 403, "GET", all+"/default/ttl/w", "", basic...)

	reader := f.Admin.AddUser(wire.UserRequest{Name: "reader", Permission: "read", Map: "orders"})
	bearer := []string{"Authorization", "Bearer " + reader.Password}
	f.expectFor(reader.HTTPClient, 200, "GET", all+"/orders/ttl/w", "", bearer...)
	f.expectFor(reader.HTTPClient, 403, "POST", all+"/orders/kv/w?touch=1h", "", bearer...)

	for _, path := range roleChecks {
		f.expectFor(ann.HTTPClient, 401, "GET", framework.NodeAt("app1")+path+"?map=orders", "")
	}
	f.expect(200, "DELETE", all+"/orders?yes=orders&confirm_stopped=false", "")
}

func (f *openAPIFixture) useChecks() {
	primary, standby := f.Roles()
	for _, addr := range []string{framework.MonitorAddress, framework.NodeAt(primary), framework.NodeAt(standby)} {
		require.Equal(f.T, openAPIFile(), f.expect(200, "GET", addr+httpapi.PathOpenAPI, "").Body)
		for _, path := range []string{"/health", "/livez", "/readyz"} {
			f.expect(200, "GET", addr+path, "")
		}
	}
	for i, node := range []string{primary, standby, standby, standby} {
		f.expect(200, "GET", framework.NodeAt(node)+roleChecks[i], "")
		f.expect(503, "GET", framework.MonitorAddress+roleChecks[i], "")
	}
}

// loseNodes freezes both nodes during writes, and then restarts one while no monitor is running.
func (f *openAPIFixture) loseNodes() {
	for _, name := range f.Nodes.Names() {
		f.Freeze(name)
	}
	var writes [][3]string
	for _, base := range defaultMapURLs {
		for _, w := range openAPIWrites {
			writes = append(writes, [3]string{w[0], base + w[1], w[2]})
		}
	}
	responses := make([]framework.Response, len(writes))
	var wg sync.WaitGroup
	for i, w := range writes {
		wg.Go(func() { responses[i] = f.HTTP.Send(w[0], w[1], w[2], wire.HeaderKey, fmt.Sprint("frozen", i)) })
	}
	wg.Wait()
	for i, w := range writes {
		f.check(responses[i], 504, w[0], w[1], w[2])
	}
	f.expect(503, "GET", framework.MonitorAddress+"/health", "")

	f.Monitors.CrashFirst()
	for _, name := range f.Nodes.Names() {
		f.Nodes.Crash(name)
		f.Unfreeze(name)
	}
	f.Nodes.Start("app1")
	f.Eventually("the node runs", func() bool { return f.HTTP.Send("GET", framework.NodeAt("app1")+"/livez", "").Code() == "" })
	f.expect(503, "GET", framework.NodeAt("app1")+"/readyz", "")
	f.expect(503, "GET", framework.NodeAt("app1")+"/v1/maps/default", "")
}

func openAPIFile() []byte {
	w := httptest.NewRecorder()
	httpapi.ServeOpenAPI(w, nil)
	return w.Body.Bytes()
}
