package protocol

import "understudy.example/pkg/problem"

// Level is a feature level. Each one adds what programs of lower levels cannot read: a kind of
// record, a command of the registry, a frame. A process writes these only once the cluster has that
// level, and the cluster gets it only once all its monitors and nodes know it.
type Level uint32

// KnownLevel is the highest level of this source. Level 0 has all features of version 0.1.0, and
// level 1 adds followers, and heartbeats that carry only changes.
const KnownLevel Level = 1

// MaxRelease bounds the version of a program, in bytes.
const MaxRelease = 64

// Program is what a monitor or node runs. The zero value means that it is not known.
type Program struct {
	Release string `json:"version"` // for people: no decision depends on it
	Level   Level  `json:"level"`   // the highest one that it knows
}

// Bounded returns p with a version that the registry can keep and a terminal can show.
func (p Program) Bounded() Program {
	p.Release = Line(p.Release, MaxRelease)
	return p
}

// CheckLevel refuses the named process if its program is too old for a cluster of that level.
func (p Program) CheckLevel(name string, cluster Level) error {
	if p.Level >= cluster {
		return nil
	}
	return problem.Errorf(problem.UnsupportedVersion, "the cluster uses feature level %d, and %s runs version %s, which knows level %d: install the newer version there", cluster, name, p.Bounded().Release, p.Level)
}
