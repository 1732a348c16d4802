package etcdapi

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/web"
)

const (
	jsonPrefix  = "/v3/" // the beginning of the paths of all calls
	pathVersion = "/version"
	// maxBody bounds the body of a unary call, in bytes. Base64 needs four bytes for three.
	maxBody = maxRequest / 3 * 4
)

// jsonCalls returns the methods by the paths below /v3/ at which etcd also offers them, as JSON. It reads the paths from
// the annotations in etcd's protocol buffers, so no list has to be kept up to date here.
//
// etcd has a gateway for this, which passes each request to its gRPC server over a second connection. Here the
// server would then see the gateway as its client, and not the real user or address. The limits for one client
// need those. So an HTTP handler calls the generated handlers of the gRPC methods directly, with the context of
// the HTTP request, and only replaces how messages are decoded and encoded. Each call has one implementation.
//
// There are three forms:
//
//   - A unary call is a POST with one message as its body, and one message as its answer: see [API.serveUnary].
//   - A stream is a POST whose body has any number of messages. Each answer is a line: see [httpTransport].
//   - A stream can also be a WebSocket, with a text frame for each message: see [socketTransport].
//
// Package access has done the login before a request arrives here, and package httpd has charged it as a call. Its
// memory is charged here, as for gRPC: see [call].
func (a *API) jsonCalls() map[string]*method {
	calls := map[string]*method{}
	for name, m := range a.methods {
		dotted := protoreflect.FullName(strings.ReplaceAll(name[1:], "/", "."))
		found, err := protoregistry.GlobalFiles.FindDescriptorByName(dotted)
		if err != nil {
			panic(err) // The imported packages register all these methods.
		}
		rule, _ := proto.GetExtension(found.Options(), annotations.E_Http).(*annotations.HttpRule)
		if rule == nil {
			continue // The method has no JSON form.
		}
		for _, r := range append(rule.AdditionalBindings, rule) {
			calls[r.GetPost()] = m
		}
	}
	return calls
}

// Handler returns a handler for the JSON form of the API: /version, and the paths below /v3/. It passes requests
// for all other paths to next.
func (a *API) Handler(next http.Handler) http.Handler {
	calls := a.jsonCalls()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var err error
		switch m, found := calls[r.URL.Path]; {
		case r.URL.Path == pathVersion && (r.Method == http.MethodGet || r.Method == http.MethodHead):
			web.WriteJSON(w, http.StatusOK, []byte(`{"etcdserver":"`+Version+`","etcdcluster":"`+Version+`"}`))
		case !strings.HasPrefix(r.URL.Path, jsonPrefix):
			next.ServeHTTP(w, r)
		case !found:
			err = status.Errorf(codes.NotFound, "unknown method %s", r.URL.Path)
		case m.stream != nil && wantsSocket(r):
			a.serveSocket(w, r, m)
		case r.Method != http.MethodPost:
			err = status.Errorf(codes.Unimplemented, "%s requires POST", r.URL.Path)
		case m.stream != nil:
			a.serveStream(r.Context(), m, newHTTPTransport(w, r))
		default:
			err = a.serveUnary(w, r, m)
		}
		if err != nil {
			sendError(w, err)
		}
	})
}

// newJSONCall returns the call for an HTTP request, and the context for its handler.
func (a *API) newJSONCall(ctx context.Context) (context.Context, *call) {
	account := a.opts.Ledger.Account(access.CallerOf(ctx))
	c := &call{account: account, json: true, memory: account.Charge()}
	return context.WithValue(ctx, callKey{}, c), c
}

// serveUnary answers a call that has one request and one answer. If it returns an error, nothing was sent yet.
func (a *API) serveUnary(w http.ResponseWriter, r *http.Request, m *method) error {
	if err := a.authorize(r.Context(), m); err != nil {
		return err
	}
	ctx, c := a.newJSONCall(r.Context())
	defer c.memory.Release()
	limit := int64(maxBody)
	if m.permission == noPermission {
		limit = maxLogin
		// An error means that the connection has no deadlines, or has ended.
		control := http.NewResponseController(w)
		_ = control.SetWriteDeadline(time.Now().Add(2 * loginTimeout))
		defer time.AfterFunc(loginTimeout, func() { _ = control.SetReadDeadline(time.Now()) }).Stop()
	}
	body, err := c.readBody(ctx, w, r, limit)
	if err != nil {
		return toEtcdError(err)
	}
	response, err := m.unary(m.service, ctx, func(to any) error { return decodeJSON(body, to) }, nil)
	if err != nil {
		return explainUnimplemented(m.name, err)
	}
	text, err := encodeJSON(ctx, "", response.(proto.Message), &c.memory)
	if err != nil {
		return err
	}
	c.memory.ShrinkTo(quota.Bytes, int64(cap(text)))
	web.WriteJSON(w, http.StatusOK, text)
	return nil
}

// readBody reads the request of a unary call, and pays for it. The first buffer of a long body costs only its size, so
// that a client cannot take memory by announcing a body. When that is full, the whole request is paid at once.
func (c *call) readBody(ctx context.Context, w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	body, err := web.ReadBody(w, r, limit, func(bytes int64) error {
		defer web.ResetBodyDeadline(w) // A wait for memory must not count against the client.
		switch {
		case bytes == r.ContentLength && c.memory.Held(quota.Bytes) == 0:
			return c.chargeRequest(ctx, bytes, 1)
		case c.memory.Held(quota.Bytes) == 0:
			return growTo(ctx, &c.memory, bytes)
		}
		return c.chargeRequest(ctx, max(bytes, r.ContentLength), expectedParts)
	})
	if err != nil {
		return nil, err
	}
	parts, err := countJSONParts(body)
	if err != nil {
		return nil, err
	}
	return body, c.chargeRequest(ctx, int64(len(body)), parts)
}

// encodeJSON returns prefix and the JSON of an answer. It waits until memory holds enough for that. The size is only
// estimated at first. That is far too low only for many entries, and those were paid for with their JSON.
func encodeJSON(ctx context.Context, prefix string, response proto.Message, memory *quota.Charge) ([]byte, error) {
	size := base64Size(proto.Size(response)) + encodingCost
	if err := growTo(ctx, memory, size); err != nil {
		return nil, err
	}
	text := append(make([]byte, 0, size), prefix...)
	text, err := protojson.MarshalOptions{UseProtoNames: true}.MarshalAppend(text, response)
	if err != nil {
		return nil, err
	}
	return text, growTo(ctx, memory, int64(len(text)))
}

// httpStatuses has the HTTP status with which etcd answers for each gRPC code.
var httpStatuses = map[codes.Code]int{
	codes.InvalidArgument:    http.StatusBadRequest,
	codes.FailedPrecondition: http.StatusBadRequest,
	codes.OutOfRange:         http.StatusBadRequest,
	codes.NotFound:           http.StatusNotFound,
	codes.PermissionDenied:   http.StatusForbidden,
	codes.Unauthenticated:    http.StatusUnauthorized,
	codes.ResourceExhausted:  http.StatusTooManyRequests,
	codes.Unimplemented:      http.StatusNotImplemented,
	codes.Unavailable:        http.StatusServiceUnavailable,
	codes.DeadlineExceeded:   http.StatusGatewayTimeout,
	codes.Canceled:           http.StatusRequestTimeout,
}

// statusOf returns the gRPC status and the HTTP status of an error.
func statusOf(err error) (s *status.Status, code int) {
	s = status.Convert(err)
	code = httpStatuses[s.Code()]
	if code == 0 {
		code = http.StatusInternalServerError
	}
	return s, code
}

// sendError answers a request with an error in etcd's form.
func sendError(w http.ResponseWriter, err error) {
	s, code := statusOf(err)
	body := map[string]any{"error": s.Message(), "message": s.Message(), "code": s.Code()}
	text, _ := json.Marshal(body) // it never fails
	web.WriteJSON(w, code, text)
}
