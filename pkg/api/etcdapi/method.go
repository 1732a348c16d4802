package etcdapi

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"

	"understudy.example/pkg/protocol"
)

// method describes an etcd service method, for both gRPC and JSON.
type method struct {
	name          string // full name, as in the gRPC path
	service       any    // the implementation, from [API.services]
	permission    protocol.Permission
	clientStreams bool // the client streams requests

	// Exactly one of the two handlers is set.
	unary  grpc.MethodHandler
	stream grpc.StreamHandler
}

// isLongLived reports whether a call may stay open indefinitely.
func (m *method) isLongLived() bool {
	return m.clientStreams || m.name == lockpb.Lock_Lock_FullMethodName ||
		m.name == electionpb.Election_Campaign_FullMethodName || m.name == electionpb.Election_Observe_FullMethodName
}

// noPermission marks the methods that a client may need before it has a token.
const noPermission protocol.Permission = ""

// permissionFor returns the minimum permission on the default map that a method requires. Whether a transaction writes
// is known only after decoding.
func permissionFor(name string) protocol.Permission {
	switch name {
	case pb.Auth_Authenticate_FullMethodName, pb.Cluster_MemberList_FullMethodName:
		return noPermission
	case pb.KV_Put_FullMethodName, pb.KV_DeleteRange_FullMethodName, pb.KV_Compact_FullMethodName,
		pb.Lease_LeaseGrant_FullMethodName, pb.Lease_LeaseRevoke_FullMethodName, pb.Lease_LeaseKeepAlive_FullMethodName,
		lockpb.Lock_Lock_FullMethodName, lockpb.Lock_Unlock_FullMethodName, electionpb.Election_Campaign_FullMethodName,
		electionpb.Election_Proclaim_FullMethodName, electionpb.Election_Resign_FullMethodName:
		return protocol.PermWrite
	}
	return protocol.PermRead
}

// addService adds a service's methods to a.methods and its descriptor to a.descriptions. The descriptor declares every
// method as a stream, so that all messages pass through a [grpcStream].
func (a *API) addService(s *grpc.ServiceDesc, service any) {
	desc := &grpc.ServiceDesc{ServiceName: s.ServiceName}
	add := func(d grpc.StreamDesc, unary grpc.MethodHandler) {
		name := "/" + s.ServiceName + "/" + d.StreamName
		a.methods[name] = &method{
			name: name, service: service, permission: permissionFor(name), clientStreams: d.ClientStreams,
			unary: unary, stream: d.Handler,
		}
		d.Handler = serveGRPC
		desc.Streams = append(desc.Streams, d)
	}
	for _, m := range s.Methods {
		add(grpc.StreamDesc{StreamName: m.MethodName}, m.Handler)
	}
	for _, d := range s.Streams {
		add(d, nil)
	}
	a.serviceDescs = append(a.serviceDescs, desc)
}

// authorize returns an etcd error if the user in ctx may not call m. It runs before the request is read.
func (a *API) authorize(ctx context.Context, m *method) error {
	if m.permission == noPermission {
		return nil
	}
	if m.permission == protocol.PermWrite {
		return a.authError(ctx, m.name, a.opts.Users.CheckWrite(ctx, protocol.DefaultMap))
	}
	return a.authError(ctx, m.name, a.opts.Users.CheckRead(ctx, protocol.DefaultMap))
}
