package requeststats

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func TestReports_ExpireAfterOneHour(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var r Reports
		for range 100 {
			r.Add("shop", wire.ClientReport{Failed: 1, LongestUS: 74_000})
			time.Sleep(time.Minute)
		}
		all := r.Read(wire.UserReport{User: "shop", ClientReport: wire.ClientReport{Failed: 1000}})
		require.Len(t, all, 1)
		require.Equal(t, "Client-side requests of user shop: 1,055 failed, longest 74 ms", ReportText(all[0]))
		time.Sleep(time.Hour)
		require.Empty(t, r.Read())
	})
}

func TestReports_ListUsersWithMostFailures(t *testing.T) {
	var r Reports
	for n := range uint64(maxReports + 1) {
		r.Add(fmt.Sprint("user", n), wire.ClientReport{Failed: n})
		all := r.Read()
		require.Len(t, all, min(int(n)+1, maxReports))
		require.Equal(t, n, all[0].Failed)
	}
}
