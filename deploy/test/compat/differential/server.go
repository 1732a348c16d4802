package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/embed"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// timeout is the timeout for every wait. Minimization uses a shorter one.
const timeout = 30 * time.Second

// server is one of the two systems being compared.
type server struct {
	name    string
	conns   []*grpc.ClientConn // one per process
	base    int64              // offset from the round's revisions to the server's
	streams [streams]*watchStream
	timeout time.Duration
}

// startEtcd starts an embedded etcd on port and port+1.
func startEtcd(dir string, port int) error {
	c := embed.NewConfig()
	c.Dir, c.LogLevel, c.UnsafeNoFsync = dir, "fatal", true
	client := url.URL{Scheme: "http", Host: fmt.Sprint("127.0.0.1:", port)}
	peer := url.URL{Scheme: "http", Host: fmt.Sprint("127.0.0.1:", port+1)}
	c.ListenClientUrls, c.AdvertiseClientUrls = []url.URL{client}, []url.URL{client}
	c.ListenPeerUrls, c.AdvertisePeerUrls = []url.URL{peer}, []url.URL{peer}
	c.InitialCluster = c.InitialClusterFromName(c.Name)
	e, err := embed.StartEtcd(c)
	if err != nil {
		return err
	}
	<-e.Server.ReadyNotify()
	return nil
}

func connect(name string, addresses ...string) (*server, error) {
	s := &server{name: name, timeout: timeout}
	for _, address := range addresses {
		c, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(grpc.WaitForReady(true), grpc.MaxCallRecvMsgSize(1<<30)),
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff: backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1, MaxDelay: 20 * time.Millisecond},
			}))
		if err != nil {
			return nil, err
		}
		s.conns = append(s.conns, c)
	}
	return s, nil
}

// response is a server's response message or error. Revisions are relative to the start of the round.
type response struct {
	message proto.Message
	err     error
}

func (r response) String() string {
	if r.err != nil {
		s := status.Convert(r.err)
		return fmt.Sprintf("%s: %s", s.Code(), s.Message())
	}
	return text(r.message)
}

// do sends a request to one of the server's processes.
func (s *server) do(process int, request proto.Message, streamed bool) response {
	ctx, cancel := context.WithTimeout(context.Background(), s.timeout)
	defer cancel()
	m, err := call(ctx, s.conns[min(process, len(s.conns)-1)], shifted(request, s.base), streamed)
	if err != nil {
		return response{err: err}
	}
	return response{message: shifted(m, -s.base)}
}

func call(ctx context.Context, c *grpc.ClientConn, request proto.Message, streamed bool) (proto.Message, error) {
	switch r := request.(type) {
	case *pb.RangeRequest:
		if streamed {
			return mergeParts(pb.NewKVClient(c).RangeStream(ctx, r))
		}
		return pb.NewKVClient(c).Range(ctx, r)
	case *pb.PutRequest:
		return pb.NewKVClient(c).Put(ctx, r)
	case *pb.DeleteRangeRequest:
		return pb.NewKVClient(c).DeleteRange(ctx, r)
	case *pb.TxnRequest:
		return pb.NewKVClient(c).Txn(ctx, r)
	case *pb.CompactionRequest:
		return pb.NewKVClient(c).Compact(ctx, r)
	case *pb.LeaseGrantRequest:
		return pb.NewLeaseClient(c).LeaseGrant(ctx, r)
	case *pb.LeaseRevokeRequest:
		return pb.NewLeaseClient(c).LeaseRevoke(ctx, r)
	case *pb.LeaseTimeToLiveRequest:
		return pb.NewLeaseClient(c).LeaseTimeToLive(ctx, r)
	case *pb.LeaseLeasesRequest:
		return pb.NewLeaseClient(c).LeaseLeases(ctx, r)
	case *pb.LeaseKeepAliveRequest:
		alive, err := pb.NewLeaseClient(c).LeaseKeepAlive(ctx)
		if err != nil {
			return nil, err
		}
		if err := alive.Send(r); err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}
		return alive.Recv()
	}
	return nil, fmt.Errorf("unsupported request type %T", request)
}

// mergeParts merges the parts of a streamed range response.
func mergeParts(parts pb.KV_RangeStreamClient, err error) (proto.Message, error) {
	all := &pb.RangeResponse{}
	for err == nil {
		var part *pb.RangeStreamResponse
		if part, err = parts.Recv(); err == nil {
			proto.Merge(all, part.RangeResponse)
		}
	}
	if !errors.Is(err, io.EOF) {
		return nil, err
	}
	return all, nil
}
