package linux

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
)

// sshKeysFile returns the file with the boot policy's SSH keys, which the sshd
// configuration of an image names. It is in memory, so no key outlasts a boot.
func (m *Machine) sshKeysFile() string { return filepath.Join(m.Run, "authorized_keys") }

// SSHKeys returns the installed keys of the boot policy, or nil if it cannot read them.
func (m *Machine) SSHKeys() []byte {
	keys, _ := os.ReadFile(m.sshKeysFile())
	return keys
}

// SetSSHKeys installs the boot policy's keys, given in the format of authorized_keys. If
// that fails, it removes the previous ones, because some of them may have been revoked.
func (m *Machine) SetSSHKeys(keys []byte) error {
	err := os.MkdirAll(m.Run, 0o700)
	if err == nil {
		err = writeIfChanged(m.sshKeysFile(), string(keys), 0o600)
	}
	if err == nil {
		return nil
	}
	return fmt.Errorf("cannot install the SSH keys: %w", errors.Join(err, removeIfExists(m.sshKeysFile())))
}
