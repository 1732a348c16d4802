package hyperloglog

// This file adds an element to an encoded sketch. That is far faster than decoding and encoding all registers, and has
// the same result.

// AddToDense adds an element to a value for which [IsDense] holds, and reports whether that changes it. It makes the change
// by calling overwrite, which must replace as many bytes at offset as text has.
func AddToDense(value, element string, overwrite func(offset int, text string)) (changed bool) {
	register, rank := locate(element)
	offset := headerSize + register/4*3 // Three bytes hold four registers.
	shift := register % 4 * registerBits

	packed := littleEndian(value[offset : offset+3])
	if uint64(rank) <= packed>>shift&registerMask {
		return false
	}

	if value[len(densePrefix):headerSize] != staleSuffix {
		overwrite(len(densePrefix), staleSuffix)
	}
	packed = packed&^(registerMask<<shift) | uint64(rank)<<shift
	overwrite(offset, string([]byte{byte(packed), byte(packed >> 8), byte(packed >> 16)}))
	return true
}

// AddToSparse returns a sparse value with an element added, or value itself if that changes nothing. It handles only the
// common cases, and otherwise returns false: the caller must then use a [Sketch], which also reports an invalid value.
func AddToSparse(value, element string) (_ string, ok bool) {
	const maxGrowth = 3 // A long gap becomes two long gaps and a rank.

	register, rank := locate(element)
	if !isSparse(value) || len(value) > maxSparseSize-maxGrowth || rank > maxSparseRank {
		return "", false
	}

	r, ok := findRun(value, register)
	before, after := register-r.first, r.first+r.length-1-register
	switch {
	case !ok:
		return "", false
	case rank <= r.rank:
		return value, true
	case r.rank > 0 || before == 0 || after == 0: // The register might have to join a neighboring run.
		return "", false
	}

	runs := appendRun(nil, 0, before)
	runs = appendRun(runs, rank, 1)
	runs = appendRun(runs, 0, after)
	return sparsePrefix + staleSuffix + value[headerSize:r.offset] + string(runs) + value[r.offset+r.size:], true
}

// run is a run of a sparse value.
type run struct {
	rank          uint8
	first, length int // in registers
	offset, size  int // in bytes of the value
}

// findRun returns the run of a sparse value that covers a register, and reports whether the whole value is valid.
func findRun(value string, register int) (found run, ok bool) {
	first := 0
	for offset := headerSize; offset < len(value); {
		rank, length, size := decodeRun(value[offset:])
		if size == 0 {
			return run{}, false
		}

		if first <= register && register < first+length {
			found = run{rank: rank, first: first, length: length, offset: offset, size: size}
		}
		first += length
		offset += size
	}
	return found, first == numRegisters
}
