package kv

// opExtension holds the fields of an [Op] that only the local proxy sets, and that need feature level 4. They are behind a
// pointer, because the smallest machine must hold the operations of the largest transaction. Copies of an operation share it,
// so it is immutable.
type opExtension struct {
	events string
}

// Events returns the Redis events behind an OpPut or OpDelete, for [WatchRequest.RedisEvents]. Applications can ignore it.
func (o *Op) Events() string {
	if o.extension == nil {
		return ""
	}
	return o.extension.events
}

// SetEvents sets [Op.Events].
func (o *Op) SetEvents(events string) { o.extend(opExtension{events: events}) }

func (o *Op) extend(e opExtension) {
	o.extension = nil
	if e != (opExtension{}) {
		o.extension = new(e)
	}
}
