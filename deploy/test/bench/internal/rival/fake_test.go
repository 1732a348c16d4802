package rival

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"

	redigo "github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/bench/internal/call"
)

// serveResp starts a RESP server that passes each command to response as a space-separated string. An empty response
// closes the connection.
func serveResp(t *testing.T, response func(command string) string) (address string) {
	t.Helper()
	ln, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { _ = ln.Close() })
	go func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				requests := redigo.NewConn(conn, 0, 0) // A command is encoded like a reply.
				for {
					words, err := redigo.Strings(requests.Receive())
					if err != nil {
						return
					}
					text := response(strings.Join(words, " "))
					if _, err := io.WriteString(conn, text); err != nil || text == "" {
						return
					}
				}
			}()
		}
	}()
	return ln.Addr().String()
}

// list encodes texts as a RESP array.
func list(texts ...string) string {
	s := fmt.Sprintf("*%d\r\n", len(texts))
	for _, one := range texts {
		s += fmt.Sprintf("$%d\r\n%s\r\n", len(one), one)
	}
	return s
}

// fakeRedis returns one server and one sentinel with canned responses.
func fakeRedis(t *testing.T, server, sentinel map[string]string) *redis {
	t.Helper()
	r := &redis{processes: newProcesses()}
	r.servers = []string{serveResp(t, func(c string) string { return server[c] })}
	r.sentinels = []string{"127.0.0.1:1", serveResp(t, func(c string) string {
		if c == "SENTINEL get-master-addr-by-name map" && sentinel == nil {
			return list("127.0.0.1", strconv.Itoa(port(r.servers[0])))
		}
		return sentinel[c]
	})}
	return r
}

func TestRedis_Calls(t *testing.T) {
	server := map[string]string{
		"GET a": "$1\r\n7\r\n", "GET none": "$-1\r\n", "SET a 7": "+OK\r\n", "WAIT 1 500": ":1\r\n",
		"SET ro 1": "-READONLY You can't write against a read only replica.\r\n", "GET gone": "",
	}
	c := fakeRedis(t, server, nil).Open()
	defer c.Close()
	get := func(key string) call.Response {
		return c.Call(t.Context(), call.Request{Method: http.MethodGet, Key: key})
	}
	put := func(key, value string) call.Response {
		return c.Call(t.Context(), call.Request{Method: http.MethodPut, Key: key, Body: []byte(value)})
	}
	require.Equal(t, "7", string(get("a").Body))
	require.Equal(t, http.StatusNotFound, get("none").Status)
	require.True(t, put("a", "7").Success())
	resp := put("ro", "1")
	require.Equal(t, "readonly", resp.Code)
	require.False(t, resp.MaybeApplied)
	resp = get("gone")
	require.Equal(t, call.NoResponse, resp.Code)
	require.True(t, get("a").Success(), "a new connection is made")
	server["WAIT 1 500"] = ":0\r\n"
	resp = put("a", "7")
	require.Equal(t, call.NoResponse, resp.Code)
	require.True(t, resp.MaybeApplied, "the master may keep it")
}

func TestRedis_NoMaster(t *testing.T) {
	r := fakeRedis(t, nil, map[string]string{"SENTINEL get-master-addr-by-name map": "*-1\r\n"})
	resp := r.Open().Call(t.Context(), call.Request{Method: http.MethodGet, Key: "a"})
	require.Equal(t, call.NoConnection, resp.Code)
	require.Contains(t, resp.Detail, "no sentinel reports a master")
	_, _, err := r.Primary(t.Context())
	require.ErrorContains(t, err, "no sentinel reports a master")
	r = fakeRedis(t, map[string]string{"ROLE": list("slave")}, nil)
	_, _, err = r.Primary(t.Context())
	require.ErrorContains(t, err, "is reported as master but has another role")
	r = fakeRedis(t, map[string]string{"ROLE": list("master")}, nil)
	name, _, err := r.Primary(t.Context())
	require.NoError(t, err)
	require.Equal(t, "redis1", name)
}

func TestCheckSentinel_RequiresHealthyPeers(t *testing.T) {
	for want, response := range map[string]string{
		"knows 1 replicas of 2":                         "*1\r\n" + list("flags", "slave"),
		"reports one of the replicas as slave,s_down":   "*2\r\n" + list("flags", "slave") + list("flags", "slave,s_down"),
		"reports one of the replicas as x,disconnected": "*2\r\n" + list("flags", "slave") + list("flags", "x,disconnected"),
		"": "*2\r\n" + list("name", "down", "flags", "slave") + list("flags", "slave"),
	} {
		address := serveResp(t, func(string) string { return response })
		err := checkSentinel(t.Context(), address, "SENTINEL", "replicas", 2)
		if want == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, want)
		}
	}
}

// fakeEtcd returns a cluster whose members serve canned responses by path.
func fakeEtcd(t *testing.T, members ...map[string]string) *etcd {
	t.Helper()
	e := &etcd{processes: newProcesses()}
	for _, m := range members {
		srv := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			text, ok := m[r.URL.Path]
			if !ok {
				w.WriteHeader(http.StatusServiceUnavailable)
				text = `{"error":"etcdserver: leader changed"}`
			}
			_, _ = io.WriteString(w, text)
		}))
		t.Cleanup(srv.Close)
		e.clients = append(e.clients, strings.TrimPrefix(srv.URL, "http://"))
	}
	return e
}

func memberStatus(member, leader, term string) map[string]string {
	return map[string]string{"/v3/maintenance/status": fmt.Sprintf(`{"header":{"member_id":%q},"leader":%q,"raftTerm":%q}`, member, leader, term)}
}

func TestEtcd_FindsLeader(t *testing.T) {
	name, _, err := fakeEtcd(t, memberStatus("1", "1", "4"), memberStatus("2", "2", "10"), memberStatus("3", "2", "10")).Primary(t.Context())
	require.NoError(t, err)
	require.Equal(t, "etcd2", name, "the highest term wins")
	e := fakeEtcd(t, memberStatus("1", "0", "4"), nil, nil)
	_, _, err = e.Primary(t.Context())
	require.ErrorContains(t, err, "no member claims leadership")
	_, err = e.Items(t.Context(), "p/")
	require.Error(t, err)
	require.Error(t, e.Remove(t.Context(), []string{"a"}))
	require.NoError(t, e.Remove(t.Context(), nil))
}

func TestEtcd_Calls(t *testing.T) {
	found := `{"kvs":[{"key":"YQ==","value":"Nw=="}]}`
	ok := map[string]string{"/v3/kv/put": `{}`, "/v3/kv/range": found}
	c := fakeEtcd(t, map[string]string{}, ok, map[string]string{"/v3/kv/range": `{}`}).Open()
	defer c.Close()
	get := call.Request{Method: http.MethodGet, Key: "a"}
	require.Equal(t, "7", string(c.Call(t.Context(), get).Body))
	require.True(t, c.Call(t.Context(), call.Request{Method: http.MethodPut, Key: "a", Body: []byte("7")}).Success())
	c.Close()
	require.Equal(t, http.StatusNotFound, c.Call(t.Context(), get).Status)
	c.Close()
	resp := c.Call(t.Context(), get)
	require.Equal(t, "http_503", resp.Code)
	require.Contains(t, resp.Detail, "leader changed")
	require.True(t, c.Call(t.Context(), get).Success(), "the next member is tried")
}

func TestEtcd_Unreachable(t *testing.T) {
	e := &etcd{processes: newProcesses(), clients: []string{"127.0.0.1:1", "127.0.0.1:1", "127.0.0.1:1"}}
	resp := e.Open().Call(t.Context(), call.Request{Method: http.MethodGet, Key: "a"})
	require.Equal(t, call.NoConnection, resp.Code)
	require.Equal(t, call.NoResponse, parseRange([]byte("{")).Code)
}
