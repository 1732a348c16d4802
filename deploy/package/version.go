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

	"understudy.example/pkg/sys/version"
)

// lastRelease is the fallback for source trees without tags.
const lastRelease = version.LastRelease

// releaseTag matches a release tag such as v0.9.0. The v is optional.
var releaseTag = regexp.MustCompile(`(?m)^v?(\d+\.\d+\.\d+)$`)

// sourceVersion returns the version of the source tree. A clean checkout of a release uses its tag.
//
// Any other tree gets a version such as 0.9.0+dev.20261226.202500.g2351351, made of the preceding release and the
// commit's time and hash. Uncommitted changes append ".dirty". dpkg orders such versions by commit time, after that
// release and before any later one.
func (o options) sourceVersion(ctx context.Context) (string, error) {
	// An extracted source archive may be inside another repository, which git would pick up.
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
			return "", fmt.Errorf("git %s failed, so specify the version with -version: %w", args[0], err)
		}
		*result = string(text)
	}
	if release := latestRelease(ownTags); release != "" && changes == "" {
		return release, nil
	}
	dev := fmt.Sprintf("%s+dev.%s.g%.7s",
		latestRelease(allTags+lastRelease), o.commitTime(ctx).Format("20060102.150405"), hash)
	if changes != "" {
		dev += ".dirty"
	}
	return dev, nil
}

// latestRelease returns the highest release version among newline-separated tags, or "" if there is none.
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
