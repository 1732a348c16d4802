package datadir

const virtualName = "virtual-address.json"

// virtualFile is the contents of virtual-address.json.
type virtualFile struct {
	seal
	Address string `json:"address"`
}

// VirtualAddress returns the address that [Dir.SetVirtualAddress] stored last, if any.
func (d *Dir) VirtualAddress() (string, error) {
	var f virtualFile
	if err := d.readIfAny(virtualName, &f); err != nil {
		return "", err // a part of it may have been read
	}
	return f.Address, nil
}

// SetVirtualAddress stores that no stranger was found to use an address. It must not be called
// concurrently.
func (d *Dir) SetVirtualAddress(address string) error {
	return d.replace(virtualName, &virtualFile{Address: address})
}
