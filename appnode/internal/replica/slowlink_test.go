package replica

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// A link may need several seconds for the largest record. The standby gets it nevertheless.
func TestTheLargestRecordOnASlowLink(t *testing.T) {
	testsize.FullOnly(t)
	for _, rate := range []int{20 << 20, 2 << 20, 512 << 10} {
		t.Run(fmt.Sprint(rate), func(t *testing.T) {
			inRig(t, nil, func(t *testing.T, r *rig) {
				r.grow = 12
				r.addMember("a")
				r.addMember("b")
				a, b := r.member("a"), r.member("b")
				r.desk.promote("a")
				r.desk.waitInSync("a", "b")
				r.net.SetLink("a", "b", memnet.Link{Rate: rate})
				r.net.SetLink("b", "a", memnet.Link{Rate: rate})
				txn := &kv.Txn{}
				for i := range 5 {
					txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint(i), Value: strings.Repeat("x", kv.MaxValue)})
				}
				require.NoError(t, (<-a.begin(txn)).err)
				r.desk.waitInSync("a", "b")
				r.sameState(a, b)
			})
		})
	}
}
