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

// tarballFile, in the state directory, holds a tarballRecord.
const tarballFile = "tarball.json"

// A tarballRecord takes the place of the package database for an agent that was installed from
// the tarball. It describes the last update.
type tarballRecord struct {
	Version string `json:"version"`
	Digest  string `json:"digest"` // of the executable
}

// tarballProgram returns the program that install-service set up in unitDir, or "".
func tarballProgram(unitDir string) string {
	unit, _ := os.ReadFile(filepath.Join(unitDir, agentUnit))
	_, rest, _ := strings.Cut(string(unit), "\nExecStart=")
	program, _, _ := strings.Cut(rest, " run --supervised")
	if program == installedProgram || !plainPath.MatchString(program) {
		return ""
	}
	return program
}

// tarballVersion returns the version of the last update, or "" if the executable, whose digest
// is given, was replaced manually. As with a package, a rollback does not change the result.
func tarballVersion(dir, digest string) string {
	var last tarballRecord
	var b agent.RolledBack
	if loadFile(filepath.Join(dir, tarballFile), &last) != nil {
		return ""
	}
	if digest == last.Digest || loadFile(filepath.Join(dir, rolledBackFile), &b) == nil && b.Digest == last.Digest && b.Restored == digest {
		return last.Version
	}
	return ""
}

// readTarballState describes program as if a package had installed it.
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

// installTarball replaces program with the one in a verified tarball.
func installTarball(dir, program, file, version string) error {
	content, err := extractProgram(file)
	if err != nil {
		return fmt.Errorf("the tarball is not valid: %w", err)
	}
	if err := checkArchitecture(content); err != nil {
		return err
	}
	if err := storeFile(filepath.Join(dir, tarballFile), tarballRecord{version, fmt.Sprintf("%x", sha256.Sum256(content))}); err != nil {
		return err
	}
	return atomicfile.Replace(program, content, 0o755)
}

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

// checkArchitecture returns an error unless program is for the same machine as the running one.
func checkArchitecture(program []byte) error {
	const identEnd, machineAt, machineEnd = 6, 18, 20 // in an ELF header: magic, class and byte order; e_machine
	f, err := os.Open("/proc/self/exe")
	if err != nil {
		return err
	}
	defer f.Close()
	own := make([]byte, machineEnd)
	if _, err := io.ReadFull(f, own); err != nil {
		return err
	}
	if len(program) < machineEnd || !bytes.Equal(program[:identEnd], own[:identEnd]) || !bytes.Equal(program[machineAt:machineEnd], own[machineAt:]) {
		return fmt.Errorf("the tarball's program is not for %s; remove that version with muster image agent rm, and upload the files under their original names", runtime.GOARCH)
	}
	return nil
}
