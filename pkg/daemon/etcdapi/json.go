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
	prefix      = "/v3/"
	pathVersion = "/version"
	// maxBody is the most bytes of a request with one message: base64 takes four for three.
	maxBody = maxRequest / 3 * 4
	// maxLogin is the same for clients that have not logged in.
	maxLogin = 16 << 10
)

// jsonCall is a call that exists as JSON, too. It has one of the two functions.
type jsonCall struct {
	name    string // as gRPC has it
	service any
	single  grpc.MethodHandler
	stream  grpc.StreamHandler // for several requests or answers
}

// jsonCalls returns the calls by their paths. etcd's protocol buffers name these, so none is missing.
func (a *API) jsonCalls() map[string]jsonCall {
	calls := map[string]jsonCall{}
	for s, service := range a.services() {
		found, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(s.ServiceName))
		if err != nil {
			panic(err) // the packages above register them
		}
		methods := found.(protoreflect.ServiceDescriptor).Methods()
		add := func(method string, c jsonCall) {
			c.name, c.service = "/"+s.ServiceName+"/"+method, service
			rule, _ := proto.GetExtension(methods.ByName(protoreflect.Name(method)).Options(), annotations.E_Http).(*annotations.HttpRule)
			if rule == nil {
				return // only gRPC has it
			}
			for _, r := range append(rule.AdditionalBindings, rule) {
				calls[r.GetPost()] = c
			}
		}
		for _, m := range s.Methods {
			add(m.MethodName, jsonCall{single: m.Handler})
		}
		for _, m := range s.Streams {
			add(m.StreamName, jsonCall{stream: m.Handler})
		}
	}
	return calls
}

// Handler returns the JSON form of the API, which calls the same functions as gRPC does. Requests
// for other paths go to next.
func (a *API) Handler(next http.Handler) http.Handler {
	calls := a.jsonCalls()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var err error
		switch call, found := calls[r.URL.Path]; {
		case r.URL.Path == pathVersion && (r.Method == http.MethodGet || r.Method == http.MethodHead):
			web.WriteJSON(w, http.StatusOK, []byte(`{"etcdserver":"`+Version+`","etcdcluster":"`+Version+`"}`))
		case !strings.HasPrefix(r.URL.Path, prefix):
			next.ServeHTTP(w, r)
		case !found:
			err = status.Errorf(codes.NotFound, "there is no call %s here", r.URL.Path)
		case call.stream != nil && wantsSocket(r):
			a.serveSocket(w, r, &call)
		case r.Method != http.MethodPost:
			err = status.Errorf(codes.Unimplemented, "%s is called with POST", r.URL.Path)
		case call.stream != nil:
			a.serveStream(r.Context(), &call, newLines(w, r))
		default:
			err = a.serveSingle(w, r, &call)
		}
		if err != nil {
			sendError(w, err)
		}
	})
}

// serveSingle answers a request with one message. It takes memory for the body and for the answer.
func (a *API) serveSingle(w http.ResponseWriter, r *http.Request, call *jsonCall) error {
	limit := int64(maxBody)
	if access.IsStranger(r.Context()) {
		limit = maxLogin
	}
	m := a.opts.Budget.Memory()
	defer m.Release()
	body, err := web.ReadBody(w, r, limit, func(bytes int64) error {
		defer web.RenewBody(w) // there may have been a wait for memory
		return m.Acquire(r.Context(), bytes)
	})
	if err != nil {
		return errorOf(err)
	}
	m.ShrinkTo(int64(len(body))) // the call may wait for long
	answer, err := call.single(call.service, r.Context(), func(to any) error { return decode(body, to) }, nil)
	if err != nil {
		return missing(call.name, err)
	}
	text, err := encode(r.Context(), nil, answer, &m)
	if err != nil {
		return err
	}
	web.WriteJSON(w, http.StatusOK, text)
	return nil
}

// decode reads a message. As in etcd, an empty text is a message without fields.
func decode(text []byte, to any) error {
	if len(bytes.TrimSpace(text)) == 0 {
		return nil
	}
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(text, to.(proto.Message)); err != nil {
		return invalid("the body is not the JSON of this call: %v", err)
	}
	return nil
}

// encode appends a message to text. It takes memory for a large one.
func encode(ctx context.Context, text []byte, message any, m *quota.Memory) ([]byte, error) {
	answer := message.(proto.Message)
	if size := proto.Size(answer); size > quota.SmallRequest {
		if err := takeFor(ctx, m, answer, int64(size/3*4)); err != nil {
			return nil, errorOf(err)
		}
	}
	return protojson.MarshalOptions{UseProtoNames: true}.MarshalAppend(text, answer)
}

// statuses are the HTTP statuses that etcd answers with.
var statuses = map[codes.Code]int{
	codes.InvalidArgument: http.StatusBadRequest, codes.FailedPrecondition: http.StatusBadRequest, codes.OutOfRange: http.StatusBadRequest,
	codes.NotFound: http.StatusNotFound, codes.PermissionDenied: http.StatusForbidden, codes.Unauthenticated: http.StatusUnauthorized,
	codes.ResourceExhausted: http.StatusTooManyRequests, codes.Unimplemented: http.StatusNotImplemented,
	codes.Unavailable: http.StatusServiceUnavailable, codes.DeadlineExceeded: http.StatusGatewayTimeout, codes.Canceled: http.StatusRequestTimeout,
}

func statusOf(err error) (s *status.Status, code int) {
	s = status.Convert(err)
	code = statuses[s.Code()]
	if code == 0 {
		code = http.StatusInternalServerError
	}
	return s, code
}

func sendError(w http.ResponseWriter, err error) {
	s, code := statusOf(err)
	text, _ := json.Marshal(map[string]any{"error": s.Message(), "message": s.Message(), "code": s.Code()}) // it never fails
	web.WriteJSON(w, code, text)
}
