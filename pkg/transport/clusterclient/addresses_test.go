package clusterclient

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func fixedAddresses(configured ...string) *addressBook {
	return newAddressBook(configured, anonymousLogin{}.Addresses)
}

func TestAddressBook_ListsHintsLast(t *testing.T) {
	login := []string{"overridden:1"}
	book := newAddressBook([]string{"m1:1", "app1:1", "m1:1"}, func() []string { return login })
	require.Equal(t, []string{"m1:1", "app1:1"}, book.all())

	book.addNodes("app1:1", "app2:1")
	book.addNodes("app1:1", "")
	login = []string{"overridden:1", "m2:1"}
	require.Equal(t, []string{"m1:1", "app1:1", "m2:1", "app2:1"}, book.all())
}

func TestAddressBook_ForgetsLeastRecentNode(t *testing.T) {
	book := fixedAddresses()
	for standbys := 1; standbys <= maxKnownNodes; standbys++ {
		book.addNodes("primary:1", fmt.Sprint("standby:", standbys))
		require.Len(t, book.all(), min(1+standbys, maxKnownNodes))
	}

	require.Contains(t, book.all(), "primary:1")
	require.NotContains(t, book.all(), "standby:1")
}
