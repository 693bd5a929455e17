package host

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sys/atomicfile"
)

// tarballFile is the name of the file in the state directory that describes the agent's last update from
// a tarball; see tarballRecord.
const tarballFile = "tarball.json"

// A tarballRecord takes the place of the package database for an agent that was installed from
// the tarball. It describes the last update.
type tarballRecord struct {
	Version string `json:"version"`
	Digest  string `json:"digest"` // the SHA-256 hash of the executable that the update installed, in hex
}

// tarballProgram returns the path of the agent's executable if the agent was installed from a tarball, and ""
// otherwise. It reads the path from the systemd unit that "muster-host install-service" writes to unitDir.
func tarballProgram(unitDir string) string {
	unit, _ := os.ReadFile(filepath.Join(unitDir, agentUnit))
	_, rest, _ := strings.Cut(string(unit), "\nExecStart=")
	program, _, _ := strings.Cut(rest, " run --supervised")
	if program == installedProgram || !plainPath.MatchString(program) {
		return ""
	}
	return program
}

// tarballVersion returns the version of the agent's last update from a tarball, as recorded in the state
// directory. The argument digest is the hash of the executable that is installed now. The result is "" if
// someone has replaced the executable manually. If the update was rolled back to the previous executable,
// the result is still the update's version, as it would be in a package database.
func tarballVersion(dir, digest string) string {
	var update tarballRecord
	if err := loadFile(filepath.Join(dir, tarballFile), &update); err != nil {
		return ""
	}
	if digest == update.Digest {
		return update.Version
	}
	var rollback agent.RolledBack
	if err := loadFile(filepath.Join(dir, rolledBackFile), &rollback); err != nil {
		return ""
	}
	if rollback.Digest == update.Digest && rollback.Restored == digest {
		return update.Version
	}
	return ""
}

// readTarballState returns the state of the agent's executable, whose path is the argument program, in the
// form that is used for an installed package.
func readTarballState(dir, program string) (resource.State, error) {
	digest, err := digestFile(program)
	if err != nil {
		return nil, err
	}
	version := tarballVersion(dir, digest)
	if version == "" && digest == ownDigest() {
		version = api.Build
	}
	return resource.State{resource.FieldType: "installed", resource.FieldVersion: version}, nil
}

// installTarball replaces the executable at programPath with the one in the verified tarball at tarballPath.
// It first records the new version in the state directory.
func installTarball(dir, programPath, tarballPath, version string) error {
	content, err := extractProgram(tarballPath)
	if err != nil {
		return fmt.Errorf("the tarball is not valid: %w", err)
	}
	if err := checkArchitecture(content); err != nil {
		return err
	}
	record := tarballRecord{Version: version, Digest: fmt.Sprintf("%x", sha256.Sum256(content))}
	if err := storeFile(filepath.Join(dir, tarballFile), record); err != nil {
		return err
	}
	return atomicfile.Replace(programPath, content, 0o755)
}

// extractProgram returns the content of the executable muster-host in a gzipped tar file.
func extractProgram(file string) ([]byte, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	z, err := gzip.NewReader(f)
	if err != nil {
		return nil, err
	}
	for r := tar.NewReader(z); ; {
		switch h, err := r.Next(); {
		case err == io.EOF:
			return nil, errors.New("it has no program muster-host")
		case err != nil:
			return nil, err
		case h.Name == "muster-host" && h.Typeflag == tar.TypeReg && h.Size <= api.MaxPackageSize:
			content := make([]byte, h.Size)
			_, err := io.ReadFull(r, content)
			return content, err
		}
	}
}

// checkArchitecture returns an error unless the given ELF executable is built for the same architecture as
// the running one.
func checkArchitecture(program []byte) error {
	// These are offsets in an ELF header.
	const (
		identEnd              = 6      // end of the magic number, word size and byte order
		machineAt, machineEnd = 18, 20 // the field e_machine
	)
	f, err := os.Open("/proc/self/exe")
	if err != nil {
		return err
	}
	defer f.Close()
	own := make([]byte, machineEnd)
	if _, err := io.ReadFull(f, own); err != nil {
		return err
	}
	matches := len(program) >= machineEnd &&
		bytes.Equal(program[:identEnd], own[:identEnd]) &&
		bytes.Equal(program[machineAt:machineEnd], own[machineAt:])
	if !matches {
		return fmt.Errorf("the tarball's program is not for %s; "+
			"remove that version with muster image agent rm, and upload the files under their original names", runtime.GOARCH)
	}
	return nil
}
