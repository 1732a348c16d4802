package executor

import "understudy.example/pkg/kv"

// Expiry tells when a key expires. The zero value means never.
//
// A TTL starts at the commit, which can wait for a whole failover. An expiry that stands for a fixed moment therefore also
// carries that moment.
type Expiry struct {
	TTL       int64      // in milliseconds
	UnixMilli int64      // the time that the client has given instead of a TTL, or 0
	Deadline  kv.Instant // of the stored key that it was read from, or 0
}

// Put returns a put of a key with this expiry.
func (e Expiry) Put(key, value string) kv.Op {
	op := PutOp(key, value, e.TTL)
	op.Deadline = e.Deadline
	if e.UnixMilli != 0 {
		op.Deadline, op.UnixDeadline = min(kv.Instant(e.UnixMilli), kv.MaxInstant), true
	}
	return op
}

// Touch is like [Expiry.Put], but keeps the value of a key that must exist.
func (e Expiry) Touch(key string) kv.Op {
	op := e.Put(key, "")
	op.KeepValue = true
	return op
}

// Expiry returns when the key expires.
func (i *Item) Expiry() Expiry {
	if i.ttlChanged {
		return i.newExpiry
	}
	if i.Stored.Expires && i.Stored.TTL == 0 {
		i.user.Source.LoadTTL(i)
	}
	i.Stored.WasTTLUsed = true
	return Expiry{TTL: i.Stored.TTL, Deadline: i.Stored.Version.Deadline}
}

// TTL returns the TTL in milliseconds, or 0 if the key is permanent or missing.
func (i *Item) TTL() int64 { return i.Expiry().TTL }

// SetExpiry sets when the key expires.
func (i *Item) SetExpiry(e Expiry) {
	i.newExpiry = e
	i.ttlChanged = true
	i.writes++
}

// Expire sets the expiry of an existing key, or removes the key if its TTL is 0.
func (i *Item) Expire(e Expiry) {
	if e.TTL == 0 {
		i.Remove()
	} else {
		i.SetExpiry(e)
	}
}

// Persist removes the TTL, if there is one.
func (i *Item) Persist() {
	if i.TTL() != 0 {
		i.SetExpiry(Expiry{})
	}
}
