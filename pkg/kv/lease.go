package kv

import (
	"time"

	"understudy.example/pkg/problem"
)

// LeaseID identifies a lease within a map. The zero value means no lease.
//
// A lease expires if it is not renewed within its TTL, and the map then deletes all keys attached to it. Leases are
// meant for locks: they may expire late, because they do not run while their holder cannot renew them. A put with a
// TTL needs no lease, and gives its key a deadline.
type LeaseID uint64

// MaxLeaseID is the largest lease ID. The etcd API represents lease IDs as signed integers.
const MaxLeaseID LeaseID = 1<<63 - 1

// Bounds on a lease's TTL.
const (
	MinTTL = time.Second
	MaxTTL = 9_000_000_000 * time.Second
)

// LeaseRequest lists a map's leases, or inspects or renews one of them.
type LeaseRequest struct {
	Map   MapID
	ID    LeaseID // 0 lists all leases, without their keys
	Renew bool    // restart the lease's TTL
	Keys  bool    // include the attached keys
}

// Check returns a [problem.Error] if the request is invalid.
func (r *LeaseRequest) Check() error {
	if (r.ID == 0 && (r.Renew || r.Keys)) || r.ID > MaxLeaseID {
		return problem.Errorf(problem.BadRequest, "missing or invalid lease ID")
	}
	return nil
}

// LeaseResult is the response to a [LeaseRequest].
type LeaseResult struct {
	Header
	Leases []Lease // sorted by ID
}

// Lease describes a lease.
type Lease struct {
	ID        LeaseID
	TTL       time.Duration // granted TTL, in whole seconds
	Remaining time.Duration // lower bound on the time until expiry without a renewal
	Keys      []string      // attached keys, if requested
}

// LeaseNotFound returns the error for a lease that does not exist.
func LeaseNotFound(id LeaseID) error {
	return problem.Errorf(problem.LeaseNotFound, "lease %d not found: expired, revoked or never granted", id)
}
