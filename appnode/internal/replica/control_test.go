package replica

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/memnet"
)

// Each new lease wakes the control loop. That must not put off its ticks, which are rarer at a node with many maps.
func TestNewLeasesDoNotPutOffTicks(t *testing.T) {
	for name, check := range map[string]func(t *testing.T, r *rig, a *member){
		"a key ends on time": func(t *testing.T, _ *rig, a *member) {
			a.keep("k", time.Second)
			require.LessOrEqual(t, a.holds("k"), time.Second+late)
		},
		"a silent standby is removed": func(t *testing.T, r *rig, a *member) {
			r.net.SetLink("b", "a", memnet.Link{Delay: time.Minute})
			time.Sleep(2 * a.replica.opts.Config.AckTimeout)
			require.Equal(t, []string{"a"}, r.desk.inSync())
		},
	} {
		t.Run(name, func(t *testing.T) {
			inPair(t, func(t *testing.T, r *rig, a, _ *member) {
				a.replica.opts.Siblings.replicas.Store(protocol.MaxMaps)
				var writers sync.WaitGroup
				defer writers.Wait()
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				writers.Go(func() {
					for i := 0; wake.Sleep(ctx, 20*time.Millisecond) == nil; i++ {
						writers.Go(func() {
							a.send(ctx, &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: fmt.Sprint("load-", i), TTL: time.Hour}}})
						})
					}
				})
				check(t, r, a)
			})
		})
	}
}
