package main

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"understudy.example/pkg/daemon/etcdapi"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/understudy/understudytest"
)

func TestLoseResponse_AppliesToEtcdClients(t *testing.T) {
	ln, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	cluster := understudytest.Start(etcdapi.Listener(ln))
	defer cluster.Close()
	conn, err := grpc.NewClient(ln.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()

	cluster.LoseResponse()
	_, err = pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("name"), Value: []byte("Ada")})
	require.Equal(t, codes.Unavailable, status.Code(err), err)
	entry, err := cluster.Client().Get(t.Context(), "name")
	require.NoError(t, err)
	require.Equal(t, understudy.Entry{Key: "name", Value: []byte("Ada"), Revision: 2}, entry)
}
