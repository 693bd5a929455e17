package linux

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"muster.internal/internal/sys/atomicfile"
)

// SSHKeysFile returns the path of the file with the boot policy's SSH keys. The sshd configuration of an
// image refers to this path. The file is in memory, so no key survives a reboot.
func (m *Machine) SSHKeysFile() string { return filepath.Join(m.Run, "authorized_keys") }

// SSHKeys returns the installed keys of the boot policy, or nil if it cannot read them.
func (m *Machine) SSHKeys() []byte {
	keys, _ := os.ReadFile(m.SSHKeysFile())
	return keys
}

// SetSSHKeys installs the boot policy's keys, given in the format of authorized_keys. If
// that fails, it removes the previous ones, because some of them may have been revoked.
func (m *Machine) SetSSHKeys(keys []byte) error {
	err := os.MkdirAll(m.Run, 0o700)
	if err == nil {
		err = atomicfile.Ensure(m.SSHKeysFile(), string(keys), 0o600)
	}
	if err == nil {
		return nil
	}
	return fmt.Errorf("cannot install the SSH keys: %w", errors.Join(err, atomicfile.RemoveIfExists(m.SSHKeysFile())))
}
