package version

import (
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestFromBuildInfo(t *testing.T) {
	committed := []debug.BuildSetting{{Key: "vcs.revision", Value: "c0508"}, {Key: "vcs.modified", Value: "false"}}
	changed := []debug.BuildSetting{{Key: "vcs.revision", Value: "c0508"}, {Key: "vcs.modified", Value: "true"}}
	for name, c := range map[string]struct {
		info              debug.BuildInfo
		release           string
		version, revision string
	}{
		"a package":          {debug.BuildInfo{Main: debug.Module{Version: "(devel)"}, Settings: committed}, "0.1.0", "0.1.0", "c0508"},
		"go build":           {debug.BuildInfo{Main: debug.Module{Version: "(devel)"}, Settings: changed}, "", LastRelease + "+dev", "c0508+dirty"},
		"without build info": {debug.BuildInfo{}, "", LastRelease + "+dev", "unknown"},
		"without tags":       {debug.BuildInfo{Main: debug.Module{Version: "v0.0.0-20260102030405-c0508"}}, "", LastRelease + "+dev", "unknown"},
		"go install":         {debug.BuildInfo{Main: debug.Module{Version: "v0.1.0"}}, "", "0.1.0", "unknown"},
		"without VCS info":   {debug.BuildInfo{Main: debug.Module{Version: "(devel)"}}, "0.1.0", "0.1.0", "unknown"},
	} {
		t.Run(name, func(t *testing.T) {
			version, revision := fromBuildInfo(&c.info, c.release)
			require.Equal(t, []string{c.version, c.revision}, []string{version, revision})
		})
	}
}
