package migrate

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The measured sizes are the growth of a node's understudy_all_maps_bytes for each key with a name of 40 bytes.
func TestStoredBytes_MatchesMeasurements(t *testing.T) {
	for _, test := range []struct {
		typeName string
		elements int
		parts    []int // sizes
		ttl      int64
		measured int64
	}{
		{typeString, 1, []int{10}, -1, 106},
		{typeString, 1, []int{100}, 1000, 244},
		{typeHash, 10, []int{20, 20}, -1, 589},
		{typeList, 10, []int{100}, -1, 1138},
		{typeSet, 10, []int{20}, -1, 389},
		{typeSortedSet, 10, []int{1, 20}, -1, 881},
		{typeHash, 300, []int{20, 20}, -1, 14424},
		{typeList, 300, []int{20}, -1, 7260},
		{typeHash, 300, []int{20, 100}, -1, 40528},
		{typeList, 300, []int{100}, -1, 31788},
		{typeHash, 300, []int{20, 1000}, -1, 327084},
		{typeList, 300, []int{1000}, -1, 310997},
		{typeSet, 300, []int{20}, -1, 8424},
		{typeSortedSet, 300, []int{3, 20}, -1, 24404},
		{typeSortedSet, 5000, []int{4, 20}, -1, 405576},
	} {
		var e element
		for _, size := range test.parts {
			e = append(e, make([]byte, size))
		}
		k := &key{name: strings.Repeat("k", 40), typeName: test.typeName, ttl: test.ttl, pages: 1}
		k.page = slices.Repeat([]element{e}, test.elements)

		require.GreaterOrEqual(t, storedBytes(0, k), test.measured, test)
		require.InEpsilon(t, test.measured, storedBytes(0, k), 0.2, test)
	}
}

func TestCheckCommands_ReportsLaterOnes(t *testing.T) {
	info := map[string]string{}
	for name := range strings.FieldsSeq("get hexpire JSON.GET xinfo|stream xinfo|later command|info command|docs") {
		info["cmdstat_"+name] = "calls=1"
	}

	var r Report
	r.checkCommands(info)
	require.Empty(t, r.Warnings)
	require.Len(t, r.Problems, 1)
	require.Equal(t, []string{"JSON.GET (calls: 1)", "HEXPIRE (calls: 1)", "XINFO LATER (calls: 1)"}, r.Problems[0].Examples)
}

func TestNodeMemory_FitsGigabyteInFourGiB(t *testing.T) {
	require.LessOrEqual(t, nodeMemory(1e9), int64(4<<30))
}

func TestStoredBytes_IncludesPendingEntries(t *testing.T) {
	const measured = 60 // for each of a million
	k := &key{typeName: typeStream, pages: 2}
	k.groupPage = pendingPage{group: []byte("g"), entries: []pendingEntry{{consumer: []byte("w0")}}}

	require.GreaterOrEqual(t, storedBytes(0, k), int64(measured))
	require.InEpsilon(t, measured, storedBytes(0, k), 0.2)
}

func TestEstimatePeak_AddsFreedMemory(t *testing.T) {
	for name, tt := range map[string]struct {
		mapBytes   int64
		used, peak string
		want       int64
	}{
		"at the peak":   {5e8, "300000000", "300000000", nodeMemory(5e8)},
		"stale peak":    {5e8, "300000000", "1", nodeMemory(5e8)},
		"shorter queue": {2e8, "100000000", "1000000000", nodeMemory(11e8)},
		"empty queue":   {0, "1000000", "1001000000", nodeMemory(1e9)},
		"not reported":  {5e8, "1", "", 0},
		"largest":       {0, "0", "70368744177663", nodeMemory(1<<46 - 1)},
		"implausible":   {0, "0", "70368744177664", 0},
	} {
		r := Report{MapBytes: tt.mapBytes}
		r.estimatePeak(map[string]string{"used_memory": tt.used, "used_memory_peak": tt.peak})

		require.Equal(t, tt.want, r.PeakNodeBytes, name)
		require.Equal(t, tt.want > 0, strings.Contains(r.Text(), "used_memory_peak"), name)
	}
}

func TestReport_PrintsEstimatesAsFlagValues(t *testing.T) {
	text := Report{NodeBytes: 1280 << 20, PeakNodeBytes: 2 << 30}.Text()
	require.Contains(t, text, "at least 1280MiB\n")
	require.Contains(t, text, "about 2GiB\n")
}
