package rpc

import (
	"context"
	"net/http"
	"testing"
	"testing/synctest"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
)

// The name of the user travels with each call of a member, and the rights are checked at both ends.
func TestCallsNeedTheRightsOfTheirUser(t *testing.T) {
	node := access.Peer{Encrypted: true, Role: access.RoleNode, Name: "app1"}
	client := access.Peer{Encrypted: true, Role: access.RoleClient, Name: "root"}
	for _, peer := range []access.Peer{node, client} {
		users := new(access.Users)
		users.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "ann", Can: protocol.MayWrite}, {Name: "bob", Can: protocol.MayRead}}})
		perform(t, func(s *scene) http.Handler {
			s.server = NewServer(Services{Local: s.service, Any: s.service, Serves: s.service.Serves, Users: users}, s.memory, zerolog.Nop())
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				s.server.ServeHTTP(w, r.WithContext(access.WithPeer(r.Context(), peer)))
			})
		}, func(t *testing.T, s *scene) {
			s.service.txn = func(ctx context.Context, _ *kv.Txn) (*kv.TxnResult, error) {
				require.Contains(t, []string{"ann", "root"}, access.UserOf(ctx))
				return &kv.TxnResult{Outcome: kv.Outcome{Ops: []kv.OpResult{{Entries: []*kv.Entry{{Value: pattern(maxPart)}}}}}}, nil // a long answer
			}
			put := func(user string) problem.Code {
				ctx, err := access.For(access.WithPeer(t.Context(), node), user)
				require.NoError(t, err)
				_, err = s.Txn(ctx, &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a"}}})
				if problem.CodeOf(err) == "" {
					require.NoError(t, err)
				}
				return problem.CodeOf(err)
			}
			if peer == client {
				require.Empty(t, put(""))
				require.Equal(t, problem.Forbidden, put("ann"), "only members name a user")
				return
			}
			require.Equal(t, problem.Forbidden, put(""))
			require.Equal(t, problem.Forbidden, put("bob"))
			require.Equal(t, problem.Forbidden, put("carl"))
			require.Empty(t, put("ann"))
			require.Empty(t, put("root"))

			synctest.Wait() // the server gives a place back after its answer has arrived
			for range MaxInFlight - 1 {
				require.NoError(t, s.server.users.Acquire("user ann"))
			}
			require.Empty(t, put("ann"))
			synctest.Wait()
			require.NoError(t, s.server.users.Acquire("user ann"))
			require.Equal(t, problem.Overloaded, put("ann"))
			require.Empty(t, put("root"), "others have places")
			for range MaxInFlight {
				s.server.users.Release("user ann")
			}

			ended, code := s.service.wait(), make(chan problem.Code)
			go func() { code <- put("ann") }()
			synctest.Wait()
			users.Set(protocol.Users{Version: 2})
			require.ErrorIs(t, <-ended, context.Canceled)
			require.Equal(t, problem.OutcomeUnknown, <-code)
		})
	}
}

// A call can arrive between the drop of a password and the end of its connection.
func TestACallWithADroppedPasswordCanBeSentAgain(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		s.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			return nil, problem.Errorf(problem.Unauthenticated, "not valid any more")
		}
		_, err := s.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a"}}})
		require.ErrorIs(t, err, ErrNotSent)
		require.Empty(t, problem.CodeOf(err))
	})
}
