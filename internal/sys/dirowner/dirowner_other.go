//go:build !linux

package dirowner

// Check accepts every directory. muster needs root only on Linux.
func Check(string) error { return nil }
