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

// TestClientLimitsAreDocumented compares the table in docs/guarantees.md with package quota.
func TestClientLimitsAreDocumented(t *testing.T) {
	const files = 65536 // as in the package's units
	var pools []quota.Amounts
	for _, memory := range []int64{256 << 20, 8 << 30} {
		limits := quota.LimitsFor(memory, files)
		pools = append(pools, limits.Strangers, limits.Clients, attack.Share(limits.Clients))
	}
	count := func(n int64) string {
		return regexp.MustCompile(`(\d)(\d{3})$`).ReplaceAllString(strconv.FormatInt(n, 10), "$1,$2")
	}
	mebibytes := func(n int64) string { return count((n+1<<20-1)>>20) + " MiB" }
	var want strings.Builder
	row := func(name string, cell func(quota.Amounts) string) {
		fmt.Fprintf(&want, "| %s |", name)
		for _, pool := range pools {
			fmt.Fprintf(&want, " %s |", cell(pool))
		}
		want.WriteString("\n")
	}
	for _, r := range []quota.Resource{quota.Connections, quota.Calls, quota.Watches} {
		row(r.String(), func(pool quota.Amounts) string { return count(pool[r]) })
	}
	row("requests and answers", func(pool quota.Amounts) string { return mebibytes(pool[quota.Bytes]) })
	row("**memory in all**", func(pool quota.Amounts) string { return mebibytes(attack.Memory(pool)) })

	page, err := os.ReadFile(filepath.Join(root, "docs", "guarantees.md"))
	require.NoError(t, err)
	require.Contains(t, string(page), want.String(), "docs/guarantees.md should have these rows")
}
