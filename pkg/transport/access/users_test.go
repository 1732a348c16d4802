package access

import (
	"context"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/transport/wire"
)

// enterAs returns the context of a request that a member forwarded on behalf of a user.
func enterAs(t *testing.T, u *Users, name string, id protocol.MapID, write bool) context.Context {
	t.Helper()
	ctx, err := WithForwardedUser(WithPeer(t.Context(), Peer{Encrypted: true, Role: RoleNode}), name)
	require.NoError(t, err)
	ctx, release, err := u.Enter(ctx, id, write)
	require.NoError(t, err)
	t.Cleanup(release)
	return ctx
}

func TestUsers_CancelRequestsWhenPermissionIsRevoked(t *testing.T) {
	ann := protocol.User{Name: "ann", Grants: grants.AllMaps(protocol.PermWrite)}
	bob := protocol.User{Name: "bob", Grants: grants.OneMap(protocol.PermRead, 7)}
	u := new(Users)
	u.Set(protocol.Users{Version: 1, List: []protocol.User{ann, bob}})
	isRead, writes, other := enterAs(t, u, "ann", 7, false), enterAs(t, u, "ann", 7, true), enterAs(t, u, "bob", 7, false)

	ann.Grants = grants.AllMaps(protocol.PermRead)
	u.Set(protocol.Users{Version: 2, List: []protocol.User{ann, bob}})
	require.Error(t, writes.Err())
	require.NoError(t, isRead.Err())
	u.Set(protocol.Users{Version: 3, List: []protocol.User{bob}})
	require.Error(t, isRead.Err())
	require.NoError(t, other.Err())
	bob.Grants = grants.OneMap(protocol.PermRead, 8)
	u.Set(protocol.Users{Version: 4, List: []protocol.User{bob}})
	require.Error(t, other.Err())
}

// Removing a stolen password takes effect immediately, without affecting requests that use the new one.
func TestUsers_CancelRequestsWhenPasswordIsRemoved(t *testing.T) {
	first, a := NewPassword("ann")
	second, b := NewPassword("ann")
	u := new(Users)
	u.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "ann", Grants: grants.AllMaps(protocol.PermRead), Passwords: [][]byte{a, b}}}})
	enter := func(password string) (context.Context, error) {
		r := httptest.NewRequestWithContext(WithPeer(t.Context(), Peer{Encrypted: true}), "GET", "/v1/kv/a", http.NoBody)
		r.Header.Set("Authorization", "bearer "+password)
		g := NewGuard()
		g.Users = u
		ctx, release, err := g.authorize(r)
		if err == nil {
			t.Cleanup(release)
		}
		return ctx, err
	}
	old, err := enter(first)
	require.NoError(t, err)
	current, err := enter(second)
	require.NoError(t, err)
	u.Set(protocol.Users{Version: 2, List: []protocol.User{{Name: "ann", Grants: grants.AllMaps(protocol.PermRead), Passwords: [][]byte{b}}}})
	require.Error(t, old.Err())
	require.NoError(t, current.Err())
	_, err = enter(first)
	require.Equal(t, problem.Unauthenticated, problem.CodeOf(err))
}

// A freshly started process or a new registry must not reject users permanently.
func TestLogin_IsRetryableWithoutUserList(t *testing.T) {
	u := new(Users)
	u.Set(protocol.Users{})
	r := httptest.NewRequestWithContext(t.Context(), "GET", "/", http.NoBody)
	r.SetBasicAuth("ann", "x")
	_, err := u.Login(r.Context(), r.Header.Get("Authorization"))
	require.True(t, problem.CodeOf(err).Meaning().Retryable)
}

func TestHealthCheck_RevealsOnlyStatusToAnonymousClients(t *testing.T) {
	password, hash := NewPassword("ann")
	g := NewGuard()
	g.Users.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "ann", Grants: grants.AllMaps(protocol.PermRead), Passwords: [][]byte{hash}}}})
	h := g.Handler(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "4")
		w.Header().Set(wire.HeaderEpoch, "3")
		_, _ = w.Write([]byte("text"))
	}))
	for authorization, body := range map[string]string{"": "", "Basic x": "", Authorization("ann", password): "text"} {
		r := httptest.NewRequestWithContext(WithPeer(t.Context(), Peer{Encrypted: true}), "GET", "/readyz", http.NoBody)
		r.Header.Set("Authorization", authorization)
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)
		require.Equal(t, http.StatusOK, w.Code)
		require.Equal(t, body, w.Body.String())
		require.Equal(t, body == "", w.Header().Get("Content-Length") == "")
		require.Equal(t, body == "", w.Header().Get(wire.HeaderEpoch) == "")
	}
}

// The router treats %2F as part of a name, so no admin path may be mistaken for a data path.
func TestLookupPermission_SeparatesAdminFromDataPaths(t *testing.T) {
	for path, want := range map[string]audience{
		"/v1/maps/orders/kv/a": anyUser, "/v1/maps/orders": admins, "/v1/maps//kv": admins, "/v1/maps/orders/kvx": admins,
		"/v1/kvx": membersOnly, "/v1/nodes/a/kv": admins,
	} {
		perm := lookupPermission("DELETE", path)
		if want == membersOnly {
			require.Nil(t, perm, path)
			continue
		}
		require.Equal(t, want, perm.users, path)
	}
}

// A public key authenticates only a connection that has proved possession of the private key.
func TestLogin_RejectsPublicKeyAsPassword(t *testing.T) {
	public := []byte("a public key")
	key := KeyCredential(public)
	var u Users
	u.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "kube", Grants: grants.AllMaps(protocol.PermWrite), Passwords: [][]byte{key}}}})
	verifiedCtx := WithPeer(t.Context(), Peer{Encrypted: true, Key: string(key)})
	ctx, err := u.LoginByKey(verifiedCtx)
	require.NoError(t, err)
	require.Equal(t, "kube", UserFromContext(ctx))
	require.NoError(t, u.CheckRead(ctx, 0))
	for _, password := range []string{string(public), string(key), "\x01" + string(public)} {
		_, err = u.Login(WithPeer(t.Context(), Peer{Encrypted: true}), Authorization("kube", password))
		require.Equal(t, problem.Unauthenticated, problem.CodeOf(err))
	}
	_, err = u.LoginByKey(WithPeer(t.Context(), Peer{Encrypted: true, Key: string(KeyCredential([]byte("another")))}))
	require.Equal(t, problem.Unauthenticated, problem.CodeOf(err))
	u.Set(protocol.Users{Version: 2, List: []protocol.User{{Name: "kube", Grants: grants.AllMaps(protocol.PermWrite), Passwords: [][]byte{HashPassword("p")}}}})
	require.Error(t, u.CheckRead(ctx, 0), "the certificate was replaced")
}

func TestLogin_AcceptsWebSocketSubprotocol(t *testing.T) {
	password, hash := NewPassword("ann")
	g := NewGuard()
	g.Users.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "ann", Grants: grants.AllMaps(protocol.PermRead), Passwords: [][]byte{hash}}}})
	h := g.Handler(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	for protocols, status := range map[string]int{
		"Bearer, " + password: http.StatusOK, "Bearer," + password: http.StatusOK,
		"Bearer, " + password + "x": http.StatusUnauthorized, "Bearer": http.StatusUnauthorized, password: http.StatusUnauthorized,
	} {
		r := httptest.NewRequestWithContext(WithPeer(t.Context(), Peer{Encrypted: true}), "GET", "http://localhost/v3/watch", http.NoBody)
		r.Header.Set("Sec-WebSocket-Protocol", protocols)
		w := httptest.NewRecorder()
		h.ServeHTTP(w, r)
		require.Equal(t, status, w.Code, protocols)
	}
}

func TestWithConnection_ClosesWhenCertificateIsRemoved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		oldKey, newKey := KeyCredential([]byte("old")), KeyCredential([]byte("new"))
		users := new(Users)
		set := func(version protocol.Version, keys ...[]byte) {
			users.Set(protocol.Users{Version: version, List: []protocol.User{{Name: "ann", Passwords: keys}}})
		}
		connect := func(key []byte) (closed *atomic.Bool, release func()) {
			closed = new(atomic.Bool)
			ctx := WithPeer(t.Context(), Peer{Encrypted: true, Key: string(key)})
			ctx, release = users.WithConnection(ctx, func() { closed.Store(true) })
			_, err := users.LoginByKey(ctx)
			require.NoError(t, err)
			return closed, release
		}
		set(1, oldKey, newKey)
		oldClosed, releaseOld := connect(oldKey)
		newClosed, releaseNew := connect(newKey)
		set(2, newKey)
		time.Sleep(2 * closeDelay)
		require.True(t, oldClosed.Load())
		require.False(t, newClosed.Load())
		releaseOld()
		releaseNew()
		require.Empty(t, users.active)
	})
}
