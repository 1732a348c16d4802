package kv

import (
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// LeaseID identifies a lease of a map. The zero value means none.
//
// A lease ends when it was not renewed for its full time. The map then deletes all keys that are attached to it. A
// put with a TTL grants a lease for its key. Such a lease also ends when no key is attached to it any more, usually
// because its key was written again or deleted.
type LeaseID uint64

// MaxLeaseID is the highest id of a lease. The API of etcd has ids as signed numbers.
const MaxLeaseID LeaseID = 1<<63 - 1

// Limits of a lease's time.
const (
	MinTTL = time.Second
	MaxTTL = 9_000_000_000 * time.Second
)

// LeaseRequest asks for the leases of a map, or renews one.
type LeaseRequest struct {
	Map   protocol.MapID
	ID    LeaseID // 0 lists all leases, without their keys
	Renew bool    // start the full time of the lease anew
	Keys  bool    // return the keys of the lease
}

// Check returns a [problem.Error] if the request is not valid.
func (r *LeaseRequest) Check() error {
	if (r.ID == 0 && (r.Renew || r.Keys)) || r.ID > MaxLeaseID {
		return problem.Errorf(problem.BadRequest, "missing or invalid lease ID")
	}
	return nil
}

// LeaseResult is the answer to a [LeaseRequest].
type LeaseResult struct {
	Header
	Leases []Lease // in the order of their ids
}

// Lease describes a lease.
type Lease struct {
	ID        LeaseID
	TTL       time.Duration // the full time, in whole seconds
	Remaining time.Duration // the lease lasts at least this much longer, even without a renewal
	Keys      []string      // the attached keys, if the request asked for them
}

// NoLease returns the error for a lease that does not exist.
func NoLease(id LeaseID) error {
	return problem.Errorf(problem.LeaseNotFound, "lease %d not found: expired, revoked or never granted", id)
}
