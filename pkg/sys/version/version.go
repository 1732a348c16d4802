// Package version reports the binary's version and source revision, for --version and understudy_build_info.
//
// The package may import only pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package version

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
)

// LastRelease is the latest released version. It is the fallback for source trees without tags.
const LastRelease = "0.14.0"

// release is the version of a packaged binary, suffixed with "+dev" unless it is a release. deploy/package sets it
// through the linker. It is empty in other builds.
var release string

// Info returns the binary's version, and its source revision or "unknown". The revision ends in "+dirty" if there were
// uncommitted changes.
func Info() (version, revision string) {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		info = new(debug.BuildInfo)
	}
	return fromBuildInfo(info, release)
}

// Build returns the version and the revision as one text, which differs between builds whose code may differ.
func Build() string { return build() }

var build = sync.OnceValue(func() string {
	version, revision := Info()
	return version + " " + revision
})

// fromBuildInfo is Info for the given build information. A non-empty release overrides the module version.
func fromBuildInfo(info *debug.BuildInfo, release string) (version, revision string) {
	version, revision = LastRelease+"+dev", "unknown"

	// Without a tag, Go records "(devel)" or a pseudo-version of 0.0.0.
	if tagged, ok := strings.CutPrefix(info.Main.Version, "v"); ok && !strings.HasPrefix(tagged, "0.0.0-") {
		version = tagged
	}
	if release != "" {
		version = release
	}

	dirty := ""
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			revision = s.Value
		case s.Key == "vcs.modified" && s.Value == "true":
			dirty = "+dirty"
		}
	}
	return version, revision + dirty
}

// Text returns the line that --version prints.
func Text() string {
	version, revision := Info()
	return fmt.Sprintf("understudy %s, revision %s, %s", version, revision, runtime.Version())
}
