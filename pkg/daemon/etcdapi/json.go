package etcdapi

import (
	"bytes"
	"context"
	"encoding/json"
	"net/http"
	"strings"

	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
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
	// maxLogin is the same bound for an unauthenticated client.
	maxLogin = 16 << 10
)

// jsonCall is a gRPC method in the form that etcd also offers: as JSON, at a path below /v3/.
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
// These calls pass neither the interceptors nor the codec of the gRPC server. So the JSON code has its own bounds
// on size, time and memory. Package access has done the login before a request arrives here. The services check
// the rights and count the calls, as they do for gRPC.
type jsonCall struct {
	name    string // the full name of the gRPC method
	service any    // the implementation, from [API.services]

	// Exactly one of the two handlers is set.
	unary  grpc.MethodHandler
	stream grpc.StreamHandler
}

// jsonCalls returns the calls by their HTTP paths. It reads the paths from the annotations in etcd's protocol
// buffers, so no list has to be kept up to date here.
func (a *API) jsonCalls() map[string]jsonCall {
	calls := map[string]jsonCall{}
	for s, service := range a.services() {
		found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(s.ServiceName))
		if err != nil {
			panic(err) // The imported packages register all these services.
		}
		methods := found.(protoreflect.ServiceDescriptor).Methods()
		add := func(method string, c jsonCall) {
			c.name, c.service = "/"+s.ServiceName+"/"+method, service
			options := methods.ByName(protoreflect.Name(method)).Options()
			rule, _ := proto.GetExtension(options, annotations.E_Http).(*annotations.HttpRule)
			if rule == nil {
				return // The method has no JSON form.
			}
			for _, r := range append(rule.AdditionalBindings, rule) {
				calls[r.GetPost()] = c
			}
		}
		for _, m := range s.Methods {
			add(m.MethodName, jsonCall{unary: m.Handler})
		}
		for _, m := range s.Streams {
			add(m.StreamName, jsonCall{stream: m.Handler})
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
		switch call, found := calls[r.URL.Path]; {
		case r.URL.Path == pathVersion && (r.Method == http.MethodGet || r.Method == http.MethodHead):
			web.WriteJSON(w, http.StatusOK, []byte(`{"etcdserver":"`+Version+`","etcdcluster":"`+Version+`"}`))
		case !strings.HasPrefix(r.URL.Path, jsonPrefix):
			next.ServeHTTP(w, r)
		case !found:
			err = status.Errorf(codes.NotFound, "there is no call %s here", r.URL.Path)
		case call.stream != nil && wantsSocket(r):
			a.serveSocket(w, r, &call)
		case r.Method != http.MethodPost:
			err = status.Errorf(codes.Unimplemented, "%s is called with POST", r.URL.Path)
		case call.stream != nil:
			a.serveStream(r.Context(), &call, newHTTPTransport(w, r))
		default:
			err = a.serveUnary(w, r, &call)
		}
		if err != nil {
			sendError(w, err)
		}
	})
}

// serveUnary answers a call that has one request and one answer. Both count in the budget. If it returns an error,
// nothing was sent yet.
func (a *API) serveUnary(w http.ResponseWriter, r *http.Request, call *jsonCall) error {
	limit := int64(maxBody)
	if access.IsUnauthenticated(r.Context()) {
		limit = maxLogin
	}
	m := a.opts.Budget.Memory()
	defer m.Release()
	body, err := web.ReadBody(w, r, limit, func(bytes int64) error {
		defer web.ResetBodyDeadline(w) // A wait for memory must not count against the client.
		return m.Acquire(r.Context(), bytes)
	})
	if err != nil {
		return toEtcdError(err)
	}
	m.ShrinkTo(int64(len(body))) // The call may wait for long, for example for a lock.
	answer, err := call.unary(call.service, r.Context(), func(to any) error { return decodeJSON(body, to) }, nil)
	if err != nil {
		return explainUnimplemented(call.name, err)
	}
	text, err := appendJSON(r.Context(), nil, answer, &m)
	if err != nil {
		return err
	}
	web.WriteJSON(w, http.StatusOK, text)
	return nil
}

// decodeJSON parses text into the message to. As in etcd, an empty text is a message without fields.
func decodeJSON(text []byte, to any) error {
	if len(bytes.TrimSpace(text)) == 0 {
		return nil
	}
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(text, to.(proto.Message)); err != nil {
		return invalidArgument("the body is not the JSON of this call: %v", err)
	}
	return nil
}

// appendJSON appends the JSON of a message to text. For a large message it first acquires memory in m.
func appendJSON(ctx context.Context, text []byte, message any, m *quota.Memory) ([]byte, error) {
	answer := message.(proto.Message)
	if size := proto.Size(answer); size > quota.SmallRequest {
		if err := acquireForEncoding(ctx, m, answer, int64(size/3*4)); err != nil {
			return nil, toEtcdError(err)
		}
	}
	return protojson.MarshalOptions{UseProtoNames: true}.MarshalAppend(text, answer)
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
