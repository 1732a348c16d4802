package etcdapi

import (
	"io"
	stdlog "log"
	"net"

	"google.golang.org/grpc/grpclog"

	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/routing"
)

// ForEndpoint returns the API for a process's endpoint. It is an [endpoint.NewEtcd].
func ForEndpoint(e *endpoint.Endpoint, o endpoint.Options, service kv.Service) endpoint.Etcd {
	return New(Options{
		Service: service,
		Route:   func() *routing.Route { return e.Maps.Route(protocol.DefaultMap) },
		Users:   o.Users,
		Name:    o.Name,
		Address: o.Address(),
		Ledger:  e.Ledger,
		Cluster: o.Cluster,
		Size:    o.Size,
	})
}

// Listener wraps ln, which may be nil, so that an in-memory cluster started on it also serves the etcd API.
func Listener(ln net.Listener) endpoint.EtcdListener {
	return endpoint.EtcdListener{Listener: ln, New: ForEndpoint}
}

// RedirectLog routes package grpc's errors from stderr to the standard logger, which package daemon makes non-blocking.
// Call it once, before using gRPC.
func RedirectLog() { grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, stdLogWriter{})) }

// stdLogWriter writes to the standard logger's current output.
type stdLogWriter struct{}

// Write implements [io.Writer].
func (stdLogWriter) Write(line []byte) (int, error) { return stdlog.Writer().Write(line) }
