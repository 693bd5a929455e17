package backup

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"regexp"

	"muster.internal/internal/sys/atomicfile"
	"muster.internal/internal/sys/regularfile"
)

// installationFile is the file in the state directory that has the installation's random ID. No archive
// contains the file, so a restored copy, which has the original's CA, gets an ID of its own.
const installationFile = "installation-id"

var installationID = regexp.MustCompile(`^[A-Z2-7]{26}$`)

// CreateInstallationID gives a new or restored installation its ID.
func CreateInstallationID(stateDir string) error {
	return atomicfile.Replace(filepath.Join(stateDir, installationFile), []byte(rand.Text()[:26]), 0o600)
}

// ReadInstallationID returns the installation's ID. It is empty if version 0.1.0 created the state directory.
func ReadInstallationID(stateDir string) (string, error) {
	file := filepath.Join(stateDir, installationFile)
	id, err := regularfile.Read(file)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	if !installationID.Match(id) {
		return "", fmt.Errorf("%s is damaged; delete it", file)
	}
	return string(id), nil
}
