package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// lastRelease is the version of the newest release, for a source that came without tags.
const lastRelease = "0.2.0"

// releaseTag matches the tag of a release, such as v0.2.0. The v may be missing.
var releaseTag = regexp.MustCompile(`(?m)^v?(\d+\.\d+\.\d+)$`)

// sourceVersion returns the version of the source. That of a release's commit without changes is its tag.
//
// Any other source gets a version such as 0.2.0+dev.20261226.202500.g2351351: the release before it, and the time and
// hash of the commit. Changes that are not committed add ".dirty". dpkg sorts such a version above that release, below
// every later one, and by the time of the commit.
func (o options) sourceVersion(ctx context.Context) (string, error) {
	// An archive of the source may be inside another repository, which git would find.
	if _, err := os.Stat(filepath.Join(o.root, ".git")); err != nil {
		return lastRelease + "+dev", nil
	}
	var changes, ownTags, allTags, hash string
	for result, args := range map[*string][]string{
		&changes: {"status", "--porcelain"},
		&ownTags: {"tag", "--points-at", "HEAD"},
		&allTags: {"tag", "--merged", "HEAD"},
		&hash:    {"rev-parse", "HEAD"},
	} {
		text, err := o.command(ctx, "git", args...).Output()
		if err != nil {
			return "", fmt.Errorf("git %s failed, so name the version with -version: %w", args[0], err)
		}
		*result = string(text)
	}
	if release := latestRelease(ownTags); release != "" && changes == "" {
		return release, nil
	}
	version := fmt.Sprintf("%s+dev.%s.g%.7s",
		latestRelease(allTags+lastRelease), o.commitTime(ctx).Format("20060102.150405"), hash)
	if changes != "" {
		version += ".dirty"
	}
	return version, nil
}

// latestRelease returns the highest version in a list with one tag in each line, or "" if none is of a release.
func latestRelease(tags string) string {
	latest := ""
	for _, tag := range releaseTag.FindAllStringSubmatch(tags, -1) {
		if slices.CompareFunc(strings.Split(tag[1], "."), strings.Split(latest, "."), compareNumbers) > 0 {
			latest = tag[1]
		}
	}
	return latest
}

func compareNumbers(a, b string) int {
	x, _ := strconv.Atoi(a)
	y, _ := strconv.Atoi(b)
	return cmp.Compare(x, y)
}
