package coordinator

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

// Nothing can take over while the registry cannot change.
func TestWhyTheRegistryIsStuck(t *testing.T) {
	var disk error
	c := &Coordinator{opts: Options{Name: "m1", Membership: fakeMembership{}, DiskErr: func() error { return disk }}, leading: true}
	require.Empty(t, c.whyStuck("m1"))
	require.Empty(t, c.whyStuck("m2"))
	require.Contains(t, c.whyStuck(""), "m1 knows no leader: a majority of the monitors must run")
	disk = errors.New("no space left on device")
	require.Contains(t, c.whyStuck("m1"), "monitor m1 cannot write to its disk: make room on it (no space left on device)")
	require.Empty(t, c.whyStuck("m2"), "the leader's disk counts")
	c.leading = false
	require.Contains(t, c.whyStuck("m1"), "m1 knows no leader", "it has not applied all that was acknowledged")
}
