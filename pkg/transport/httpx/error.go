package httpx

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/problem"
)

// MaxError is the maximum body size of an error response, in bytes. It allows for JSON escaping, which can expand the
// detail sixfold.
const MaxError = 64 << 10

// ErrorType is the media type of an error response.
const ErrorType = "application/problem+json"

// maxRetryAfter is the largest Retry-After value that a client accepts, in seconds.
const maxRetryAfter = 3600

// statuses is the single mapping from error codes to HTTP status codes.
var statuses = map[problem.Code]int{
	problem.BadRequest:         http.StatusBadRequest,
	problem.NotFound:           http.StatusNotFound,
	problem.NoSuchMap:          http.StatusNotFound,
	problem.NotUpdatable:       http.StatusUnprocessableEntity,
	problem.TooLarge:           http.StatusRequestEntityTooLarge,
	problem.PreconditionFailed: http.StatusPreconditionFailed,
	problem.IDReused:           http.StatusUnprocessableEntity,
	problem.SessionExpired:     http.StatusConflict,
	problem.NotPrimary:         http.StatusServiceUnavailable,
	problem.Fenced:             http.StatusServiceUnavailable,
	problem.NoPrimary:          http.StatusServiceUnavailable,
	problem.NoLeader:           http.StatusServiceUnavailable,
	problem.TooFewReplicas:     http.StatusServiceUnavailable,
	problem.DiskFull:           http.StatusInsufficientStorage,
	problem.OutOfMemory:        http.StatusInsufficientStorage,
	problem.Expiring:           http.StatusServiceUnavailable,
	problem.Overloaded:         http.StatusServiceUnavailable,
	problem.OutcomeUnknown:     http.StatusGatewayTimeout,
	problem.RequestExpired:     http.StatusServiceUnavailable,
	problem.Compacted:          http.StatusGone,
	problem.FutureRevision:     http.StatusBadRequest,
	problem.KeyNotFound:        http.StatusNotFound,
	problem.LeaseNotFound:      http.StatusGone,
	problem.LeaseExists:        http.StatusConflict,
	problem.WrongType:          http.StatusConflict,
	problem.WouldLoseData:      http.StatusConflict,
	problem.StaleVersion:       http.StatusConflict,
	problem.WrongCluster:       http.StatusConflict,
	problem.DuplicateNode:      http.StatusConflict,
	problem.StaleRegistry:      http.StatusConflict,
	problem.Unauthenticated:    http.StatusUnauthorized,
	problem.Forbidden:          http.StatusForbidden,
	problem.UnsupportedVersion: http.StatusBadRequest,
}

// Status returns the HTTP status for c, or 500 if c is unknown.
func Status(c problem.Code) int {
	if s, ok := statuses[c]; ok {
		return s
	}
	return http.StatusInternalServerError
}

// ErrorStatus returns the HTTP status for err.
func ErrorStatus(err error) int { return Status(problem.CodeOf(err)) }

// ErrorBody is the JSON representation of an error.
type ErrorBody struct {
	Type      string       `json:"type"`
	Title     string       `json:"title"`
	Status    int          `json:"status"`
	Code      problem.Code `json:"code"`
	Retryable bool         `json:"retryable"`
	Detail    string       `json:"detail"`
	Key       string       `json:"key,omitempty"`
}

// NewErrorBody returns the JSON representation of err. Errors without a code use the code "internal".
func NewErrorBody(err error) ErrorBody {
	e := asProblem(err)
	m := e.Code.Meaning()
	return ErrorBody{
		Type:      "about:blank",
		Title:     m.Title,
		Status:    Status(e.Code),
		Code:      e.Code,
		Retryable: m.Retryable,
		Detail:    problem.Truncate(e.Detail, problem.MaxDetail),
		Key:       e.Key,
	}
}

func asProblem(err error) *problem.Error {
	if e, ok := errors.AsType[*problem.Error](err); ok {
		return e
	}
	return &problem.Error{Code: "internal", Detail: err.Error()}
}

// WriteError writes err as the response. Errors without a code use status 500.
func WriteError(w http.ResponseWriter, err error) {
	e := asProblem(err)
	h := w.Header()
	if e.RetryAfter > 0 {
		// The header allows only whole seconds, so round up.
		h.Set("Retry-After", strconv.FormatInt(int64((e.RetryAfter+time.Second-1)/time.Second), 10))
	}
	if e.Code == problem.Unauthenticated {
		h.Set("WWW-Authenticate", `Basic realm="Understudy", charset="UTF-8"`) // Makes browsers prompt for a password.
	}
	sendError(w, NewErrorBody(e))
}

// NotAllowed responds with status 405 and the allowed methods. The error code is bad_request, because package problem
// has no specific code for this case.
func NotAllowed(w http.ResponseWriter, r *http.Request, allowed string) {
	w.Header().Set("Allow", allowed)
	err := problem.Errorf(problem.BadRequest, "%s is not allowed for %s: use %s", r.Method, r.URL.Path, allowed)
	body := NewErrorBody(err)
	body.Status = http.StatusMethodNotAllowed
	sendError(w, body)
}

func sendError(w http.ResponseWriter, body ErrorBody) {
	h := w.Header()
	h.Set("Content-Type", ErrorType)
	h.Set("Cache-Control", "no-store")
	w.WriteHeader(body.Status)
	_ = json.NewEncoder(w).Encode(body) // Fails only if the client has disconnected.
}

// ProxyAdvice is the remedy for etcd clients, the CLI and the Go library, whose protocols an HTTP proxy cannot forward.
const ProxyAdvice = "connect directly or through a TCP proxy, not an HTTP proxy"

// RejectRedisClient tells a Redis client that has connected to a monitor or node where to connect instead. It blocks for up
// to a second, after which the caller must close conn.
func RejectRedisClient(conn net.Conn) {
	const reply = "-ERR this is a monitor or node of an Understudy cluster: " +
		"run understudy proxy on the application's host, and connect Redis clients to that\r\n"

	_ = conn.SetDeadline(time.Now().Add(time.Second)) // A broken connection fails the write too.
	if _, err := io.WriteString(conn, reply); err == nil {
		// Closing with unread data resets the connection and could discard the reply.
		_, _ = io.Copy(io.Discard, io.LimitReader(conn, 1<<20))
	}
}

// RejectProxiedGRPC responds to a gRPC call that a proxy has converted to HTTP/1.1, and reports whether r was one.
//
// A gRPC status travels in trailers, which such a proxy may drop. Of any other response, gRPC clients display only the
// status and the media type, so the advice is a parameter of the type.
func RejectProxiedGRPC(w http.ResponseWriter, r *http.Request) bool {
	if r.Method != http.MethodPost || !strings.HasPrefix(r.Header.Get("Content-Type"), "application/grpc") {
		return false
	}

	w.Header().Set("Content-Type", `text/plain; advice="`+ProxyAdvice+`"`)
	w.WriteHeader(http.StatusHTTPVersionNotSupported)
	return true
}

// foreignCodePrefix precedes the status in the code of an error response that Understudy did not write.
const foreignCodePrefix = "http_"

// ErrForeignResponse indicates a successful response that Understudy would not have sent.
var ErrForeignResponse = errors.New("unexpected response")

// IsForeign reports whether err shows that the server is another program. It excludes the statuses with which a proxy
// reports that its backend is temporarily unavailable.
func IsForeign(err error) bool {
	if status, ok := strings.CutPrefix(string(problem.CodeOf(err)), foreignCodePrefix); ok {
		return !slices.Contains([]string{"408", "429", "502", "503", "504"}, status)
	}
	return errors.Is(err, ErrForeignResponse)
}

// ParseError decodes an error response. If the body is not an [ErrorBody], for example because it came from a proxy,
// the error has a code such as "http_502", which package problem does not define.
func ParseError(status int, header http.Header, body []byte) *problem.Error {
	var b ErrorBody
	// Other programs' errors often have a code too.
	if json.Unmarshal(body, &b) != nil || b.Code == "" || (statuses[b.Code] == 0 && b.Detail == "") {
		if bytes.HasPrefix(bytes.TrimSpace(body), []byte("<")) { // An HTML page is unreadable in a message.
			body = []byte(http.StatusText(status))
		}
		if len(body) > 200 {
			body = body[:200]
		}
		return &problem.Error{
			Code:   foreignCodePrefix + problem.Code(strconv.Itoa(status)),
			Detail: fmt.Sprintf("server returned status %d: %s", status, body),
		}
	}
	e := &problem.Error{Code: b.Code, Detail: b.Detail, Key: b.Key}
	if s, err := strconv.Atoi(header.Get("Retry-After")); err == nil && s > 0 && s <= maxRetryAfter {
		e.RetryAfter = time.Duration(s) * time.Second
	}
	return e
}
