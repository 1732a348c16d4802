package etcdapi

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// services returns etcd's services, each with its implementation for gRPC and JSON.
func (a *API) services() map[*grpc.ServiceDesc]any {
	keys, leases, cluster := kvService{API: a}, leaseService{API: a}, clusterService{API: a}
	queues := queueService{API: a, keys: keys, leases: leases}
	return map[*grpc.ServiceDesc]any{
		&pb.KV_ServiceDesc:               keys,
		&pb.Watch_ServiceDesc:            watchService{API: a},
		&pb.Lease_ServiceDesc:            leases,
		&pb.Cluster_ServiceDesc:          cluster,
		&pb.Maintenance_ServiceDesc:      cluster,
		&pb.Auth_ServiceDesc:             authService{API: a},
		&lockpb.Lock_ServiceDesc:         queues,
		&electionpb.Election_ServiceDesc: queues,
	}
}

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
