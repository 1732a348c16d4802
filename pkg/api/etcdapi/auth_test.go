package etcdapi

import (
	"bufio"
	"context"
	"encoding/binary"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/transport/access"
)

// HTTP/2 frame types and flags.
const (
	frameData, frameHeaders, frameReset, frameSettings, frameContinuation = 0, 1, 3, 4, 9

	endHeaders = 4
)

// rawConn is a raw HTTP/2 client connection that ignores all limits.
type rawConn struct {
	t *testing.T
	net.Conn
	arrived chan string // one letter per received frame: h for HEADERS, r for RST_STREAM
}

// unauthenticatedClient opens an encrypted connection without credentials.
func (f *fixture) unauthenticatedClient() *rawConn { return f.client(access.Peer{Encrypted: true}) }

// client opens a raw connection as p.
func (f *fixture) client(p access.Peer) *rawConn {
	f.t.Helper()
	client, server := net.Pipe()
	f.t.Cleanup(func() { _ = client.Close() })
	f.api.ServeConn(access.WithPeer(context.Background(), p), server, admitAll)
	c := &rawConn{f.t, client, make(chan string, 1000)}
	go func() { // exits when the connection closes
		defer close(c.arrived)
		for in := bufio.NewReader(client); ; {
			header := make([]byte, 9)
			if _, err := io.ReadFull(in, header); err != nil {
				return
			}
			if _, err := io.CopyN(io.Discard, in, int64(binary.BigEndian.Uint32(header)>>8)); err != nil {
				return
			}
			switch header[3] {
			case frameHeaders:
				c.arrived <- "h"
			case frameReset:
				c.arrived <- "r"
			}
		}
	}()
	_, err := io.WriteString(c, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
	require.NoError(f.t, err)
	require.NoError(f.t, c.frame(frameSettings, 0, 0, ""))
	return c
}

func (c *rawConn) frame(kind, flags byte, stream uint32, payload string) error {
	header := binary.BigEndian.AppendUint32(nil, uint32(len(payload))<<8|uint32(kind))
	header = binary.BigEndian.AppendUint32(append(header, flags), stream)
	_, err := io.WriteString(c, string(header)+payload)
	return err
}

// encodeHeaders encodes header fields as uncompressed HPACK literals.
func encodeHeaders(pairs ...string) string {
	var b strings.Builder
	for i, text := range pairs {
		if i%2 == 0 {
			b.WriteByte(0)
		}
		b.WriteByte(byte(len(text)))
		b.WriteString(text)
	}
	return b.String()
}

func (c *rawConn) login(stream uint32, more string) error {
	return c.frame(frameHeaders, endHeaders, stream, encodeHeaders(":method", "POST", ":scheme", "http", ":path", pb.Auth_Authenticate_FullMethodName,
		":authority", "x", "content-type", "application/grpc")+more)
}

func TestConnection_LimitsHeaders(t *testing.T) {
	c := newFixture(t).client(access.Peer{})
	const own = 5*32 + len(":method"+"POST"+":scheme"+"http"+":path"+pb.Auth_Authenticate_FullMethodName+":authority"+"x"+"content-type"+"application/grpc")
	const maxFields = (maxHeaderBytes - own) / 33
	require.NoError(t, c.login(1, strings.Repeat(encodeHeaders("x", ""), maxFields)))
	require.NoError(t, c.frame(frameData, 1, 1, "\x00\x00\x00\x00\x00"))
	require.Equal(t, "h", <-c.arrived, "expected a response")
	require.NoError(t, c.login(3, strings.Repeat(encodeHeaders("x", ""), maxFields+1)))
	require.Equal(t, "r", <-c.arrived, "the call is rejected before it starts")
	// Headers far above the limit close the connection.
	_ = c.frame(frameHeaders, 0, 5, encodeHeaders(":method", "POST"))
	var err error
	for i := 0; i < 50 && err == nil; i++ {
		err = c.frame(frameContinuation, 0, 5, strings.Repeat(encodeHeaders("x", ""), 4000))
	}
	require.Error(t, err)
}

// Incomplete messages from unauthenticated clients can neither exhaust memory nor lock out clients that log in.
func TestLogin_EvictsIncompleteCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureFor(t, access.Peer{Encrypted: true}, new(access.Users))
		c := f.unauthenticatedClient()
		hang := func(from, calls int) {
			for i := range calls {
				id := uint32(2*(from+i) + 1)
				require.NoError(t, c.login(id, ""))
				require.NoError(t, c.frame(frameData, 0, id, "\x00\x00\x10\x00\x00part"))
			}
			synctest.Wait()
		}
		hang(0, maxAnonymousCalls)
		require.Empty(t, c.arrived)
		hang(maxAnonymousCalls, 100)
		require.Len(t, c.arrived, 2*100, "additional calls are rejected")
		_, err := f.MemberList(t.Context(), &pb.MemberListRequest{})
		require.NoError(t, err)
		synctest.Sleep(loginTimeout)
		require.Len(t, c.arrived, 2*(100+maxAnonymousCalls), "the unfinished calls have timed out")
	})
}

func TestLogin_LimitsRequestSize(t *testing.T) { synctest.Test(t, testLoginLimitsRequestSize) }

func testLoginLimitsRequestSize(t *testing.T) {
	users, tokens := usersWithPermissions()
	f := newFixtureFor(t, access.Peer{Encrypted: true}, users)
	auth := pb.NewAuthClient(f.conn)
	for size, want := range map[int]error{
		maxLoginBytes:     rpctypes.ErrGRPCAuthFailed,
		maxLoginBytes + 1: rpctypes.ErrGRPCRequestTooLarge,
	} {
		_, err := auth.Authenticate(t.Context(), &pb.AuthenticateRequest{Password: strings.Repeat("x", size-3)})
		require.EqualError(t, err, want.Error(), size)
		synctest.Wait() // The call's slot is released asynchronously.
	}
	// etcd's Go client authenticates once, and again for every stream.
	login := func() {
		_, err := auth.Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "reader", Password: tokens["reader"]})
		require.NoError(t, err)
	}
	login()
	var all sync.WaitGroup
	for range 10 * maxAnonymousCalls {
		all.Go(login)
	}
	all.Wait()
}

// usersWithPermissions returns the users reader and guest, and their tokens. guest cannot access the default map.
func usersWithPermissions() (*access.Users, map[string]string) {
	users, tokens, list := new(access.Users), map[string]string{}, protocol.Users{Version: 1}
	for name, permission := range map[string]protocol.Permission{"reader": protocol.PermRead, "guest": ""} {
		password, hash := access.NewPassword(name)
		tokens[name] = password
		list.List = append(list.List, protocol.User{Name: name, Grants: grants.AllMaps(permission), Passwords: [][]byte{hash}})
	}
	users.Set(list)
	return users, tokens
}

// The request messages are never sent.
func TestAuth_ChecksPermissionBeforeReadingRequest(t *testing.T) {
	users, tokens := usersWithPermissions()
	f := newFixtureFor(t, access.Peer{Encrypted: true}, users)
	for user, path := range map[string]string{"reader": "/v3/kv/put", "guest": "/v3/kv/txn"} {
		name := f.api.jsonCalls()[path].name
		stream, err := f.conn.NewStream(withToken(t.Context(), tokens[user]), &grpc.StreamDesc{ClientStreams: true}, name)
		require.NoError(t, err)
		require.EqualError(t, stream.RecvMsg(new(pb.PutResponse)), rpctypes.ErrGRPCPermissionDenied.Error())

		ctx, err := users.Login(access.WithPeer(t.Context(), access.Peer{Encrypted: true}), tokens[user])
		require.NoError(t, err)
		w := httptest.NewRecorder()
		f.api.Handler(nil).ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", path, iotest.ErrReader(io.ErrClosedPipe)))
		require.Equal(t, http.StatusForbidden, w.Code)
	}
}
