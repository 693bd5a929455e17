//go:build !linux

package diskimage

import "os"

func startDirectIO(_ *os.File, size int) (memory []byte, restore func(), err error) {
	return make([]byte, size), func() {}, nil
}
