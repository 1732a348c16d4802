package main

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
)

// search minimizes a sequence of steps that reproduces a mismatch.
type search struct {
	*verifier
	steps []step
	why   error // the mismatch that steps reproduces
	until time.Time
}

// reduce minimizes steps within the time limit and prints the result.
func (v *verifier) reduce(steps []step, longest time.Duration) {
	v.ours.timeout, v.etcd.timeout = 5*time.Second, 5*time.Second
	s := &search{verifier: v, until: time.Now().Add(longest)}
	if !s.try(steps) {
		fmt.Printf("The mismatch did not reproduce. The last requests were:\n%s", formatSteps(steps[max(0, len(steps)-30):]))
		return
	}
	s.dropSteps()
	s.simplify()
	fmt.Printf("From an empty map at revision 1:\n%s%v\n", formatSteps(s.steps), s.why)
}

// try runs steps and keeps them if they reproduce a mismatch.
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

// dropSteps removes progressively smaller runs of steps.
func (s *search) dropSteps() {
	for size := len(s.steps) / 2; size > 0; size /= 2 {
		for i := 0; i+size <= len(s.steps); {
			if !s.try(slices.Delete(slices.Clone(s.steps), i, i+size)) {
				i += size
			}
		}
	}
}

// simplify removes fields from individual requests.
func (s *search) simplify() {
	for i := 0; i < len(s.steps); i++ {
		if one, ok := s.steps[i].(hasRequest); ok {
			minimize(one.message(), func(m proto.Message) bool {
				steps := slices.Clone(s.steps)
				steps[i] = one.with(m)
				return s.try(steps)
			})
		}
	}
}
