package understudy

import (
	"net"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/secure"
)

func TestOptions_CompileOnlyWhereApplicable(t *testing.T) {
	reads, oneKey := []string{"Get", "List", "Scan", "State", "Watch"}, []string{"Delete", "Increment", "Put"}
	for _, tc := range []struct {
		option any
		calls  []string
	}{
		{Stale, reads},
		{Session, reads},
		{At, reads},
		{Since, []string{"Watch"}},
		{IfRevision, oneKey},
		{IfAbsent, oneKey},
		{IfPresent, oneKey},
		{TTL, []string{"Increment", "Put"}},
		{KeepTTL, []string{"Put"}},
		{Delimiter, []string{"List"}},
		{IdempotencyKey, []string{"Delete", "DeletePrefix", "Increment", "Put", "Touch", "Txn", "Update"}},
	} {
		var calls []string
		result := reflect.TypeOf(tc.option).Out(0)
		for m := range reflect.TypeFor[*Client]().Methods() {
			if m.Type.IsVariadic() && result.AssignableTo(m.Type.In(m.Type.NumIn()-1).Elem()) {
				calls = append(calls, m.Name)
			}
		}
		require.Equal(t, tc.calls, calls, "%T", tc.option)
	}
}

func TestOptions_RejectsIneffective(t *testing.T) {
	withFixture(t, oneMonitor(), func(t *testing.T, f *fixture) {
		ctx := t.Context()
		errOf := func(_ any, err error) error { return err }
		watch := func(options ...WatchOption) error {
			r := &watchCache{}
			f.follow(ctx, r, options...)
			return r.err
		}
		list := func(options ...ListOption) error {
			_, _, err := f.List(ctx, "", "", 0, options...)
			return err
		}
		put, zeroTTL := If().Then(Put("a", nil)), If().Then(PutFor("a", nil, 0))
		for _, tc := range []struct {
			wantErr string
			err     error
		}{
			{"TTL of 0s or less", errOf(f.Put(ctx, "a", nil, TTL(0)))},
			{"TTL of 0s or less", errOf(f.Put(ctx, "a", nil, TTL(-time.Second)))},
			{"to 9000000000", errOf(f.Put(ctx, "a", nil, TTL(kv.MaxTTL+1)))},
			{"TTL of 0s or less", errOf(f.Touch(ctx, "a", 0))},
			{"TTL of 0s or less", errOf(f.Increment(ctx, "a", 1, TTL(0)))},
			{"mutually exclusive", errOf(f.Put(ctx, "a", nil, TTL(time.Second), KeepTTL()))},
			{"delimiter is empty", list(Delimiter(""))},
			{"omit the revision", list(Delimiter("/"), At(1))},
			{"TTL of 0s or less", errOf(f.Txn(ctx, zeroTTL))},
			{"TTL of 0s or less", errOf(f.Txn(ctx, If().Then(kv.Op{Kind: kv.OpTxn, Txn: &zeroTTL})))},
			{"duplicate option TTL", errOf(f.Put(ctx, "a", nil, TTL(time.Second), TTL(time.Hour)))},
			{"duplicate option IdempotencyKey", f.Delete(ctx, "a", IdempotencyKey("x"), IdempotencyKey("y"))},
			{"length 0", errOf(f.Update(ctx, map[string]*string{"a": nil}, IdempotencyKey("")))},
			{"read-only", errOf(f.Txn(ctx, If(Absent("a")).Then(), IdempotencyKey("x")))},
			{"ID must be empty", errOf(f.Txn(ctx, kv.Txn{ID: kv.ID{Key: "x"}, Then: put.Then}))},
			{"only the local proxy", errOf(f.Txn(ctx, kv.Txn{AllowReadLease: true}))},
			{"a different map", errOf(f.Txn(ctx, kv.Txn{Map: 7, Then: put.Then}))},
			{"invalid revision 0", errOf(f.Get(ctx, "a", At(0)))},
			{"duplicate option At", errOf(f.State(ctx, At(1), At(2)))},
			{"different minimum revision", errOf(f.State(ctx, At(1), Session(2)))},
			{"mutually exclusive", errOf(f.Get(ctx, "a", Session(1), Stale()))},
			{"reads no snapshot", watch(Since(1), Stale())},
			{"reads no snapshot", watch(At(1), Since(1))},
		} {
			require.ErrorContains(t, tc.err, tc.wantErr)
			require.Equal(t, problem.BadRequest, problem.CodeOf(tc.err), tc.wantErr)
		}
		require.Error(t, errOf(f.Put(ctx, "a", nil, IfRevision())))
		state, err := f.State(ctx, nil)
		require.NoError(t, err)
		require.Empty(t, state)
		require.NoError(t, errOf(f.Put(ctx, "a", nil, nil, TTL(time.Second))))
	})
}

func TestOpen_RejectsIneffectiveFields(t *testing.T) {
	for _, tc := range []struct {
		wantErr string
		o       Options
	}{
		{"a password requires a user name", Options{Password: "p"}},
		{"password file requires a user", Options{PasswordFile: "p"}},
		{"CAFile requires a user", Options{CAFile: "ca"}},
		{"CAFile requires a user", Options{CAFile: "ca", SecretFile: "secret"}},
		{"Login cannot be combined", Options{Login: new(secure.Login), User: "ann"}},
		{"Login cannot be combined", Options{Login: new(secure.Login), Dial: new(net.Dialer).DialContext}},
	} {
		tc.o.Monitors = []string{"m1:8080"}
		_, err := Open(tc.o)
		require.ErrorContains(t, err, tc.wantErr)
	}
}
