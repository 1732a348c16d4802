package presence

import (
	"context"
	"errors"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// reserveShare lets other proxies count subscribers in a full map too. Applications skip a message, or discard data, at a
// count of 0.
const reserveShare = kv.WholeReserve

// session is a lease, and the keys that are attached to it. The recorder's goroutine owns it.
type session struct {
	Options
	proxy string

	mapID   kv.MapID
	lease   kv.LeaseID // 0 if there is none
	renewed time.Time

	wanted, stored [numBuckets]bucket
	revision       kv.Revision // of the header; 0 if nothing is known of the stored keys
}

// update stores the wanted buckets, and renews the lease if that is due. After [errVanished], the next call
// starts over with a new lease.
func (s *session) update(ctx context.Context) error {
	if err := s.ensureLease(ctx); err != nil {
		return err
	}

	// If the write keeps failing, the lease expires. Records that included departed subscribers would
	// be worse than none, because libraries wait for a response from each.
	isDue := time.Since(s.renewed) >= renewInterval
	err := s.write(ctx, isDue)
	if err == nil && isDue {
		s.renewed = time.Now()
		_, err = s.Service.Lease(ctx, &kv.LeaseRequest{Map: s.mapID, ID: s.lease, Renew: true})
	}

	if errors.Is(err, errVanished) || problem.CodeOf(err) == problem.LeaseNotFound {
		s.lease = 0
		return errVanished
	}
	return err
}

func (s *session) ensureLease(ctx context.Context) error {
	id, err := s.FindMap(ctx)
	if err != nil || (s.lease != 0 && id == s.mapID) {
		return err
	}

	res, err := s.Service.Txn(ctx, &kv.Txn{Map: id, Reserve: reserveShare, Then: []kv.Op{{Kind: kv.OpGrant, TTL: leaseTTL}}})
	if err != nil {
		return err
	}

	s.mapID = id
	s.lease = res.Op(0).Lease.ID
	s.renewed = time.Now()
	s.revision = 0
	return nil
}

// write stores the buckets that have changed. If there are none and mustCheck is true, it only checks the header.
func (s *session) write(ctx context.Context, mustCheck bool) error {
	t := &kv.Txn{Map: s.mapID, Reserve: reserveShare}
	for i, wanted := range &s.wanted {
		switch {
		case wanted == s.stored[i] && s.revision != 0:
		case wanted != "":
			t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: bucketKey(s.proxy, i), Value: string(wanted), Lease: s.lease})
		default:
			t.Then = append(t.Then, kv.Op{Kind: kv.OpDelete, Key: bucketKey(s.proxy, i)})
		}
	}

	header := headerPrefix + s.proxy
	hasChanges := len(t.Then) > 0
	if hasChanges {
		t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: header, Lease: s.lease})
	} else if !mustCheck {
		return nil
	}

	// The condition also detects an earlier write whose outcome was unknown.
	if s.revision != 0 {
		t.If = []kv.Cond{hasRevision(header, s.revision)}
	}

	res, err := s.Service.Txn(ctx, t)
	switch {
	case err != nil:
		return err
	case !res.Succeeded:
		return errVanished
	case hasChanges:
		s.stored = s.wanted
		s.revision = res.Revision
	}
	return nil
}

// revoke deletes the stored records. If that fails, they expire.
func (s *session) revoke(ctx context.Context) {
	if s.lease != 0 {
		_, _ = s.Service.Txn(ctx, &kv.Txn{Map: s.mapID, Then: []kv.Op{{Kind: kv.OpRevoke, Lease: s.lease}}})
	}
	s.lease = 0
}
