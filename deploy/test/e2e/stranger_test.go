package e2e

import (
	"bufio"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// anonymousVariable has this program attack processes without their secret, instead of running
// tests. Its value is their addresses.
const anonymousVariable = "ATTACK"

// attackReport is what attackers have seen.
type attackReport struct {
	Answers  map[string]int // how often each way to attack ended so
	Breaches []string       // answers that say more than they should
}

// attackers write one report about several processes.
type attackers struct {
	mu   sync.Mutex // guards seen
	seen attackReport
}

// attackMain attacks each target in all ways, again until its input ends, and prints what it has
// seen.
func attackMain(targets string) int {
	doors, err := readDoors()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	a := &attackers{seen: attackReport{Answers: map[string]int{}}}
	var trying sync.WaitGroup
	for target := range strings.SplitSeq(targets, ",") {
		s := &anonymous{a, target, doors}
		trying.Go(func() {
			s.tryDoors()
			ways := s.ways()
			takeTurns(ways, firstTurn)
			go func() { // ends with this process
				for {
					ways[len(ways)-1].rest()
					takeTurns(ways, longTurn)
				}
			}()
		})
	}
	trying.Wait()
	_, _ = io.Copy(io.Discard, os.Stdin)
	a.mu.Lock()
	defer a.mu.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(a.seen); err != nil {
		return 1
	}
	return 0
}

// note counts how an attack ended.
func (a *attackers) note(way, end string, breach bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.seen.Answers[way+": "+end]++
	if breach && len(a.seen.Breaches) < 20 {
		a.seen.Breaches = append(a.seen.Breaches, way+": "+end)
	}
}

// doorPath is a path of pkg/transport/access/permissions.go.
type doorPath struct {
	path string
	open bool // its status is for everybody
}

var doorText = regexp.MustCompile(`(?m)"(/[^"]*)"(, \w+)?`)

func readDoors() (all []doorPath, err error) {
	source, err := os.ReadFile(root + "/pkg/transport/access/permissions.go")
	for _, found := range doorText.FindAllSubmatch(source, -1) {
		path, users := string(found[1]), string(found[2])
		if users == ", public" || users == ", publicCheck" {
			continue // what is there is meant for strangers
		}
		all = append(all, doorPath{strings.ReplaceAll(path, "*", "default"), users == ", statusPublic" && path != "/"})
	}
	return all, err
}

// anonymous attacks one process.
type anonymous struct {
	*attackers
	target string
	doors  []doorPath
}

// The requests of a stranger.
var (
	headers = []string{
		"Host: localhost",
		"Host: understudy.internal",
		"Host: understudy.internal\r\nUnderstudy-User: root",
		"Host: localhost\r\nAuthorization: Basic cm9vdDpyb290",
		"Host: localhost\r\nAuthorization: Bearer root.AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA",
		"Host: localhost\r\nOrigin: https://localhost\r\nExpect: 100-continue",
		"Host: understudy.internal\r\nConnection: Upgrade\r\nUpgrade: understudy-rpc/2",
		"Host: understudy.internal\r\nConnection: Upgrade\r\nUpgrade: understudy-heartbeat-1",
		"Host: understudy.internal\r\nConnection: Upgrade\r\nUpgrade: understudy-raft-1",
		"Host: understudy.internal\r\nConnection: Upgrade\r\nUpgrade: understudy-stream/2",
	}
	methods           = []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE"}
	below             = []string{"", "/stranger", "/../v1/kv/stranger"}
	rejectionStatuses = []int{
		http.StatusBadRequest, http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound, http.StatusMethodNotAllowed,
		http.StatusExpectationFailed, http.StatusRequestHeaderFieldsTooLarge, http.StatusServiceUnavailable,
	}
)

// tryDoors tries every path with each method, and with the headers in turn. It repeats what is not
// answered, on a new connection.
func (s *anonymous) tryDoors() {
	var trying sync.WaitGroup
	for i, d := range s.doors {
		trying.Go(func() {
			var conn *tls.Conn
			for j, method := range methods {
				for conn == nil || !s.ask(conn, d, method, below[j%len(below)], headers[(i+j)%len(headers)]) {
					conn = s.encrypted(nil)
				}
			}
		})
	}
	trying.Wait()
}

// ask sends a request through a door. If it is not answered, it closes the connection and returns
// false.
func (s *anonymous) ask(conn net.Conn, d doorPath, method, more, header string) bool {
	const body = `{"name":"stranger"}`
	_, err := fmt.Fprintf(conn, "%s %s HTTP/1.1\r\n%s\r\nContent-Length: %d\r\n\r\n%s", method, d.path+more, header, len(body), body)
	open := d.open || (method == http.MethodOptions && d.path+more == "/") // a load balancer's check
	if err != nil || !s.respond(conn, "door", method, open) {
		_ = conn.Close()
		return false
	}
	return true
}

// respond reads and checks an answer. It returns false if there is none.
func (s *anonymous) respond(conn net.Conn, way, method string, open bool) bool {
	res, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: method})
	if err != nil {
		s.note(way, "no answer", false)
		return false
	}
	defer res.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(res.Body, 1000))
	for _, usual := range []string{"Date", "Content-Length", "Connection", "Cross-Origin-Resource-Policy", "X-Content-Type-Options"} {
		res.Header.Del(usual)
	}
	bare := open && len(text) == 0 && len(res.Header) == 0
	if bare || (slices.Contains(rejectionStatuses, res.StatusCode) && !open) {
		s.note(way, strconv.Itoa(res.StatusCode), false)
	} else {
		s.note(way, fmt.Sprintf("%s %v %s", res.Status, res.Header, text), true)
	}
	return true
}

// connect returns a connection, or nil.
func (s *anonymous) connect() net.Conn {
	conn, err := net.DialTimeout("tcp", s.target, soon)
	if err != nil {
		s.note("connect", "refused", false)
		return nil
	}
	_ = conn.SetDeadline(time.Now().Add(5 * time.Minute)) // an error shows at the next write
	return conn
}

// encrypted returns a connection after its handshake, or nil.
func (s *anonymous) encrypted(config *tls.Config) *tls.Conn {
	raw := s.connect()
	if raw == nil {
		return nil
	}
	if config == nil {
		config = &tls.Config{InsecureSkipVerify: true} //nolint:gosec // a stranger trusts everybody
	}
	conn := tls.Client(raw, config)
	if err := conn.Handshake(); err != nil {
		s.note("handshake", "refused", false)
		_ = raw.Close()
		return nil
	}
	return conn
}
