package memnet

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestResolver_RespondsFailsOrHangs(t *testing.T) {
	withNet(t, func(t *testing.T, n *Net) {
		h := n.Host("a")
		got, err := h.Lookup(t.Context(), "b")
		require.NoError(t, err)
		require.Equal(t, []string{"b"}, got)

		n.SetResolver(ResolverFails)
		_, err = h.Lookup(t.Context(), "b")
		require.ErrorAs(t, err, new(*net.DNSError))

		n.SetResolver(ResolverHangs)
		short, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = h.Lookup(short, "b")
		require.ErrorAs(t, err, new(*net.DNSError))
		responded := make(chan error, 1)
		go func() { _, err := h.Lookup(t.Context(), "b"); responded <- err }()
		synctest.Wait()
		require.Empty(t, responded)
		n.SetResolver(ResolverResponds)
		require.NoError(t, <-responded)
	})
}
