package kv

// opExtension holds the fields of an [Op] that only the local proxy sets. They are behind a pointer, because the
// smallest machine must hold the operations of the largest transaction. Copies of an operation share it, so it is
// immutable.
type opExtension struct {
	events string
	patch  *Patch
}

// Events returns the Redis events behind an OpPut or OpDelete, for [WatchRequest.RedisEvents]. Applications can ignore it.
func (o *Op) Events() string {
	if o.extension == nil {
		return ""
	}
	return o.extension.events
}

// SetEvents sets [Op.Events].
func (o *Op) SetEvents(events string) { o.extend(opExtension{events: events, patch: o.Patch()}) }

// Patch returns what is sent and recorded instead of an OpPut's Value, or nil. Applications can ignore it.
func (o *Op) Patch() *Patch {
	if o.extension == nil {
		return nil
	}
	return o.extension.patch
}

// SetPatch sets [Op.Patch].
func (o *Op) SetPatch(p *Patch) { o.extend(opExtension{events: o.Events(), patch: p}) }

func (o *Op) extend(e opExtension) {
	o.extension = nil
	if e != (opExtension{}) {
		o.extension = new(e)
	}
}
