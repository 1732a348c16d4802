package etcdapi

import (
	"cmp"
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
	"understudy.example/pkg/transport/httpx"
)

const (
	jsonPrefix  = "/v3/" // path prefix of all calls
	pathVersion = "/version"
	// maxBodyBytes limits a unary call's body, in bytes, allowing for base64 expansion.
	maxBodyBytes = maxRequestBytes / 3 * 4
)

// jsonCalls returns the methods keyed by their JSON paths under /v3/. The paths come from the annotations in etcd's
// protobuf definitions, so there is no list to maintain here.
//
// etcd uses a gateway that forwards each request to its gRPC server over a second connection. That would hide the real
// user and address, which per-client quotas need. Instead, an HTTP handler calls the generated gRPC handlers directly
// with the HTTP request's context, and replaces only the message encoding. Each call therefore has a single
// implementation.
//
// There are three forms:
//
//   - A unary call is a POST with one request message and one response message; see [API.serveUnary].
//   - A stream is a POST with any number of request messages and one response per line; see [httpTransport].
//   - A stream may also be a WebSocket with one text frame per message; see [wsTransport].
//
// Requests have already been authenticated by package access and charged as calls by package httpd. Their memory is
// charged here, as for gRPC; see [call].
func (a *API) jsonCalls() map[string]*method {
	calls := map[string]*method{}
	for name, m := range a.methods {
		fullName := protoreflect.FullName(strings.ReplaceAll(name[1:], "/", "."))
		found, err := protoregistry.GlobalFiles.FindDescriptorByName(fullName)
		if err != nil {
			panic(err) // The imported packages register all these methods.
		}
		rule, _ := proto.GetExtension(found.Options(), annotations.E_Http).(*annotations.HttpRule)
		if rule == nil {
			continue // The method has no JSON binding.
		}
		for _, r := range append(rule.AdditionalBindings, rule) {
			calls[r.GetPost()] = m
		}
	}
	return calls
}

// Handler returns a handler for the JSON API: /version and the paths under /v3/. It passes other requests to next.
func (a *API) Handler(next http.Handler) http.Handler {
	calls := a.jsonCalls()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var err error
		switch m, found := calls[r.URL.Path]; {
		case r.URL.Path == pathVersion && (r.Method == http.MethodGet || r.Method == http.MethodHead):
			httpx.WriteJSON(w, http.StatusOK, []byte(`{"etcdserver":"`+Version+`","etcdcluster":"`+Version+`"}`))
		case !strings.HasPrefix(r.URL.Path, jsonPrefix):
			next.ServeHTTP(w, r)
		case !found:
			err = status.Errorf(codes.NotFound, "unknown method %s", r.URL.Path)
		case m.stream != nil && isWebSocketUpgrade(r):
			a.serveWebSocket(w, r, m)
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

// newJSONCall returns the handler context and the call for an HTTP request.
func (a *API) newJSONCall(ctx context.Context) (context.Context, *call) {
	account := a.opts.Ledger.Account(access.CallerFromContext(ctx))
	c := &call{account: account, json: true, memory: account.Charge()}
	return context.WithValue(ctx, callKey{}, c), c
}

// serveUnary serves a unary call. If it returns an error, nothing has been written.
func (a *API) serveUnary(w http.ResponseWriter, r *http.Request, m *method) error {
	if err := a.authorize(r.Context(), m); err != nil {
		return err
	}
	ctx, c := a.newJSONCall(r.Context())
	defer c.memory.Release()
	limit := int64(maxBodyBytes)
	if m.permission == noPermission {
		limit = maxLoginBytes
		// These fail only if the connection is closed or does not support deadlines.
		rc := http.NewResponseController(w)
		_ = rc.SetWriteDeadline(time.Now().Add(2 * loginTimeout))
		defer time.AfterFunc(loginTimeout, func() { _ = rc.SetReadDeadline(time.Now()) }).Stop()
	}
	body, err := c.readBody(ctx, w, r, limit)
	if err != nil {
		return toEtcdError(err)
	}
	response, err := m.unary(m.service, ctx, func(dst any) error { return decodeJSON(body, dst) }, nil)
	if err != nil {
		return explainUnimplemented(m.name, err)
	}
	data, err := encodeJSON(ctx, "", response.(proto.Message), &c.memory)
	if err != nil {
		return err
	}
	c.memory.ShrinkTo(quota.Bytes, int64(cap(data)))
	httpx.WriteJSON(w, http.StatusOK, data)
	return nil
}

// readBody reads and charges a unary request. The first buffer of a long body is charged only at its own size, so a
// client cannot reserve memory merely by declaring a large Content-Length. Once that buffer fills, the whole request is
// charged in one step.
func (c *call) readBody(ctx context.Context, w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	body, err := httpx.ReadBody(w, r, limit, func(bytes int64) error {
		defer httpx.ResetBodyDeadline(w) // Waiting for memory must not count against the client.
		switch {
		case bytes == r.ContentLength && c.memory.Amount(quota.Bytes) == 0:
			return c.chargeRequest(ctx, bytes, 1)
		case c.memory.Amount(quota.Bytes) == 0:
			return growTo(ctx, &c.memory, bytes)
		}
		return c.chargeRequest(ctx, max(bytes, r.ContentLength), expectedElements)
	})
	if err != nil {
		return nil, err
	}
	parts, err := countJSONElements(body)
	if err != nil {
		return nil, err
	}
	return body, c.chargeRequest(ctx, int64(len(body)), parts)
}

// encodeJSON returns prefix followed by the JSON encoding of response, blocking until its memory is reserved. The size is
// first estimated. The estimate is far too low only for responses with many entries, whose JSON size has already been
// charged.
func encodeJSON(ctx context.Context, prefix string, response proto.Message, memory *quota.Charge) ([]byte, error) {
	size := base64Size(proto.Size(response)) + encodingCost
	if err := growTo(ctx, memory, size); err != nil {
		return nil, err
	}
	data := append(make([]byte, 0, size), prefix...)
	data, err := protojson.MarshalOptions{UseProtoNames: true}.MarshalAppend(data, response)
	if err != nil {
		return nil, err
	}
	return data, growTo(ctx, memory, int64(len(data)))
}

// httpStatuses maps gRPC codes to the HTTP statuses that etcd uses.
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

// errorStatus returns the gRPC and HTTP status for err.
func errorStatus(err error) (s *status.Status, code int) {
	s = status.Convert(err)
	code = cmp.Or(httpStatuses[s.Code()], http.StatusInternalServerError)
	return s, code
}

// sendError writes an error response in etcd's format.
func sendError(w http.ResponseWriter, err error) {
	s, code := errorStatus(err)
	body := map[string]any{"error": s.Message(), "message": s.Message(), "code": s.Code()}
	data, _ := json.Marshal(body) // cannot fail
	httpx.WriteJSON(w, code, data)
}
