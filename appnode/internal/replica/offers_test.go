package replica

import (
	"crypto/sha1"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/sys/version"
)

// loop returns a request with one offer, whose script counts to n.
func loop(n int) *kv.Txn {
	script := fmt.Sprintf("for i = 1, %d do end", n)
	o := offer.Offer{
		Release: version.Build(), Connection: 1, Serial: 1, Scripts: []string{script},
		Programs: []offer.Program{{Calls: []offer.Call{{Args: []string{"evalsha", fmt.Sprintf("%x", sha1.Sum([]byte(script))), "0"}}}}},
	}
	return &kv.Txn{IsFirstAttempt: true, Then: []kv.Op{{Kind: kv.OpCall, Value: o.Encode()}}}
}

// The test holds the slot for expensive writes, so only the requests that do not need it complete.
func TestCostlyCaller_NeedsSlotForOffers(t *testing.T) {
	const cheap, costly = 1, 200_000

	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		send := func(address string, txn *kv.Txn) <-chan outcome { return a.sendAsyncAs(t.Context(), address, txn) }
		release := acquireAll(t, a.replica.opts.Shared.writeSlot)
		requireVerdict(t, offer.Complete, send("ann", loop(cheap)))
		requireVerdict(t, offer.Complete, send("ann", loop(costly)))

		time.Sleep(costlyCallerTime - time.Nanosecond)
		waiting := send("ann", loop(cheap))
		requireVerdict(t, offer.Complete, send("ben", loop(cheap)))
		require.NoError(t, (<-send("ann", put("k", "v"))).err, "an ordinary write needs no slot")

		time.Sleep(time.Nanosecond)
		requireVerdict(t, offer.Complete, send("ann", loop(cheap)))

		require.Empty(t, waiting)
		release()
		requireVerdict(t, offer.Complete, waiting)
	})
}

// A flood must not escape every other second.
func TestCostlyCaller_StaysCostlyWithSlot(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		for range 2 {
			requireVerdict(t, offer.Complete, a.sendAsyncAs(t.Context(), "ann", loop(200_000)))
			time.Sleep(costlyCallerTime * 3 / 4)
		}

		release := acquireAll(t, a.replica.opts.Shared.writeSlot)
		waiting := a.sendAsyncAs(t.Context(), "ann", loop(1))
		require.Empty(t, waiting)
		release()
		requireVerdict(t, offer.Complete, waiting)
	})
}
