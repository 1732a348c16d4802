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

// anonymousVariable, if set to a list of addresses, makes the test binary attack them without credentials instead of
// running tests.
const anonymousVariable = "ATTACK"

// attackReport summarizes the attackers' observations.
type attackReport struct {
	Outcomes map[string]int // count per attack and outcome
	Breaches []string       // responses that leak information
}

// attackers collects one report for several targets.
type attackers struct {
	mu   sync.Mutex // guards seen
	seen attackReport
}

// attackMain runs all attacks against each target until stdin is closed, and then prints the report.
func attackMain(targets string) int {
	paths, err := readAPIPaths()
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	a := &attackers{seen: attackReport{Outcomes: map[string]int{}}}
	var workers sync.WaitGroup
	for target := range strings.SplitSeq(targets, ",") {
		s := &anonymousScanner{a, target, paths}
		workers.Go(func() {
			s.scanPaths()
			workers := s.workers()
			runSequentially(workers, firstRoundDuration)
			go func() { // runs until the process exits
				for {
					workers[len(workers)-1].drain()
					runSequentially(workers, laterRoundDuration)
				}
			}()
		})
	}
	workers.Wait()
	_, _ = io.Copy(io.Discard, os.Stdin)
	a.mu.Lock()
	defer a.mu.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(a.seen); err != nil {
		return 1
	}
	return 0
}

// record counts the outcome of an attack.
func (a *attackers) record(attackName, end string, breach bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.seen.Outcomes[attackName+": "+end]++
	if breach && len(a.seen.Breaches) < 20 {
		a.seen.Breaches = append(a.seen.Breaches, attackName+": "+end)
	}
}

// apiPath is a path listed in pkg/transport/access/permissions.go.
type apiPath struct {
	path   string
	public bool // its status code is public
}

var pathPattern = regexp.MustCompile(`(?m)"(/[^"]*)"(, \w+)?`)

func readAPIPaths() (all []apiPath, err error) {
	source, err := os.ReadFile(root + "/pkg/transport/access/permissions.go")
	for _, found := range pathPattern.FindAllSubmatch(source, -1) {
		path, users := string(found[1]), string(found[2])
		if users == ", public" || users == ", publicCheck" {
			continue // intended for unauthenticated clients
		}
		all = append(all, apiPath{strings.ReplaceAll(path, "*", "default"), users == ", statusPublic" && path != "/"})
	}
	return all, err
}

// anonymousScanner attacks one process without credentials.
type anonymousScanner struct {
	*attackers
	target string
	paths  []apiPath
}

// The components of the attack requests.
var (
	headers = []string{
		"Host: localhost",
		"Host: understudy.internal",
		"Host: understudy.internal\r\nUnderstudy-User: root",
		"Host: localhost\r\nAuthorization: Basic cm9vdDpyb290",
		"Host: localhost\r\nAuthorization: Bearer root.AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA",
		"Host: localhost\r\nOrigin: https://localhost\r\nExpect: 100-continue",
		"Host: understudy.internal\r\nConnection: Upgrade\r\nUpgrade: understudy-rpc/5",
		"Host: understudy.internal\r\nConnection: Upgrade\r\nUpgrade: understudy-heartbeat-2",
		"Host: understudy.internal\r\nConnection: Upgrade\r\nUpgrade: understudy-raft-2",
		"Host: understudy.internal\r\nConnection: Upgrade\r\nUpgrade: understudy-stream/3",
	}
	methods           = []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE"}
	pathSuffixes      = []string{"", "/intruder", "/../v1/kv/intruder"}
	rejectionStatuses = []int{
		http.StatusBadRequest, http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound, http.StatusMethodNotAllowed,
		http.StatusExpectationFailed, http.StatusRequestHeaderFieldsTooLarge, http.StatusServiceUnavailable,
	}
)

// scanPaths tries every path with every method, cycling through the headers. It retries unanswered requests on a new
// connection.
func (s *anonymousScanner) scanPaths() {
	var workers sync.WaitGroup
	for i, d := range s.paths {
		workers.Go(func() {
			var conn *tls.Conn
			for j, method := range methods {
				for conn == nil || !s.request(conn, d, method, pathSuffixes[j%len(pathSuffixes)], headers[(i+j)%len(headers)]) {
					conn = s.encrypted(nil)
				}
			}
		})
	}
	workers.Wait()
}

// request sends one request. If there is no response, it closes conn and returns false.
func (s *anonymousScanner) request(conn net.Conn, d apiPath, method, suffix, header string) bool {
	const body = `{"name":"intruder"}`
	_, err := fmt.Fprintf(conn, "%s %s HTTP/1.1\r\n%s\r\nContent-Length: %d\r\n\r\n%s", method, d.path+suffix, header, len(body), body)
	open := d.public || (method == http.MethodOptions && d.path+suffix == "/") // a load balancer's health check
	if err != nil || !s.checkResponse(conn, "door", method, open) {
		_ = conn.Close()
		return false
	}
	return true
}

// checkResponse reads and checks a response. It returns false if there is none.
func (s *anonymousScanner) checkResponse(conn net.Conn, attackName, method string, open bool) bool {
	res, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: method})
	if err != nil {
		s.record(attackName, "no answer", false)
		return false
	}
	defer res.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(res.Body, 1000))
	for _, usual := range []string{"Date", "Content-Length", "Connection", "Cross-Origin-Resource-Policy", "X-Content-Type-Options"} {
		res.Header.Del(usual)
	}
	bare := open && len(text) == 0 && len(res.Header) == 0
	if bare || (slices.Contains(rejectionStatuses, res.StatusCode) && !open) {
		s.record(attackName, strconv.Itoa(res.StatusCode), false)
	} else {
		s.record(attackName, fmt.Sprintf("%s %v %s", res.Status, res.Header, text), true)
	}
	return true
}

// connect dials the target. It returns nil on failure.
func (s *anonymousScanner) connect() net.Conn {
	conn, err := net.DialTimeout("tcp", s.target, requestTimeout)
	if err != nil {
		s.record("connect", "refused", false)
		return nil
	}
	_ = conn.SetDeadline(time.Now().Add(5 * time.Minute)) // an error surfaces at the next write
	return conn
}

// encrypted dials the target and completes a TLS handshake. It returns nil on failure.
func (s *anonymousScanner) encrypted(config *tls.Config) *tls.Conn {
	raw := s.connect()
	if raw == nil {
		return nil
	}
	if config == nil {
		config = &tls.Config{InsecureSkipVerify: true} //nolint:gosec // an attacker verifies nothing
	}
	conn := tls.Client(raw, config)
	if err := conn.Handshake(); err != nil {
		s.record("handshake", "refused", false)
		_ = raw.Close()
		return nil
	}
	return conn
}
