package backup

import (
	"context"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestBeginProgress_LeavesMapSlotsForRestore(t *testing.T) {
	for _, c := range []struct {
		maps               int
		replace, wantBegin bool
	}{
		{protocol.MaxMaps - 2, true, true},
		{protocol.MaxMaps - 1, true, false},
		{protocol.MaxMaps - 1, false, true},
		{protocol.MaxMaps, false, false},
	} {
		r := &restore{Replace: c.replace, file: new(reader), existing: map[string]protocol.MapID{"m0": 1}}
		for i := range c.maps {
			r.file.Maps = append(r.file.Maps, fmt.Sprint("m", i))
		}
		r.Request = func(_ context.Context, _, _ string, _, response any) error {
			*response.(*wire.MapResponse) = wire.MapResponse{Map: 7}
			return nil
		}
		require.NoError(t, r.beginProgress(t.Context()))
		require.Equal(t, c.wantBegin, r.progress.mapID == 7, "%+v", c)
	}
}
