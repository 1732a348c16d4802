package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/attack"
	"understudy.example/pkg/sys/quota"
)

// TestDocs_ClientLimitsMatchQuotas compares the table in docs/guarantees.md with package quota.
func TestDocs_ClientLimitsMatchQuotas(t *testing.T) {
	const files = 65536 // as in the package's units
	var shares []quota.Amounts
	for _, memory := range []int64{256 << 20, 1 << 30, 8 << 30} {
		shares = append(shares, attack.Share(quota.LimitsFor(memory, files).Clients))
	}
	count := func(n int64) string {
		return regexp.MustCompile(`(\d)(\d{3})$`).ReplaceAllString(strconv.FormatInt(n, 10), "$1,$2")
	}
	var want strings.Builder
	row := func(name string, r quota.Resource, format func(int64) string) {
		fmt.Fprintf(&want, "| %s |", name)
		for _, share := range shares {
			fmt.Fprintf(&want, " %s |", format(share[r]))
		}
		want.WriteString("\n")
	}
	row("connections", quota.Connections, count)
	row("requests in progress", quota.Calls, count)
	row("watches and lock waiters", quota.Watches, count)
	row("memory for requests and responses", quota.Bytes, func(n int64) string { return count(n>>20) + " MiB" })

	page, err := os.ReadFile(filepath.Join(root, "docs", "guarantees.md"))
	require.NoError(t, err)
	require.Contains(t, string(page), want.String(), "docs/guarantees.md should have these rows")
}
