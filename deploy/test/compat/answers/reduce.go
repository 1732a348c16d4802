package main

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
)

// search looks for fewer steps that still show a difference.
type search struct {
	*verifier
	steps []step
	why   error // what they show
	until time.Time
}

// reduce prints the steps that are needed for a difference, as far as it finds them in time.
func (v *verifier) reduce(steps []step, longest time.Duration) {
	v.ours.patience, v.etcd.patience = 5*time.Second, 5*time.Second
	s := &search{verifier: v, until: time.Now().Add(longest)}
	if !s.try(steps) {
		fmt.Printf("The same requests show no difference when they are sent again. The last ones were:\n%s", formatSteps(steps[max(0, len(steps)-30):]))
		return
	}
	s.dropSteps()
	s.simplify()
	fmt.Printf("From an empty map at revision 1:\n%s%v\n", formatSteps(s.steps), s.why)
}

// try carries out steps, and keeps them if they show a difference.
func (s *search) try(steps []step) bool {
	if time.Now().After(s.until) || s.begin() != nil {
		return false
	}
	for i := range steps {
		if err := steps[i].run(s.verifier); err != nil {
			s.steps, s.why = steps[:i+1], err
			return true
		}
	}
	return false
}

// dropSteps leaves out ever smaller parts.
func (s *search) dropSteps() {
	for size := len(s.steps) / 2; size > 0; size /= 2 {
		for i := 0; i+size <= len(s.steps); {
			if !s.try(slices.Delete(slices.Clone(s.steps), i, i+size)) {
				i += size
			}
		}
	}
}

// simplify leaves out parts of requests.
func (s *search) simplify() {
	for i := 0; i < len(s.steps); i++ {
		if one, ok := s.steps[i].(hasRequest); ok {
			simpler(one.message(), func(m proto.Message) bool {
				steps := slices.Clone(s.steps)
				steps[i] = one.with(m)
				return s.try(steps)
			})
		}
	}
}
