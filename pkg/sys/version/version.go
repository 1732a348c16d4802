// Package version tells from which source a program was built: for -version, and for the metric
// understudy_build_info.
package version

import (
	"fmt"
	"runtime"
	"runtime/debug"
)

// release is the version of a package. deploy/package sets it when it links the programs.
var release string

// Info returns the version and the source revision of this program, or "unknown". The revision
// ends with "+dirty" if the source had changes that were not committed.
func Info() (version, revision string) {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		info = new(debug.BuildInfo)
	}
	return read(info, release)
}

func read(info *debug.BuildInfo, release string) (version, revision string) {
	version, revision = "unknown", "unknown"
	if info.Main.Version != "" {
		version = info.Main.Version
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

// Text returns one line for people.
func Text() string {
	version, revision := Info()
	return fmt.Sprintf("understudy %s, revision %s, %s", version, revision, runtime.Version())
}
