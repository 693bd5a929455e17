package host

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/pki"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
)

// An offeredPackage is a control plane that answers every request with one package.
type offeredPackage struct {
	signed  api.SignedPackage
	content string
}

func (o offeredPackage) LinkPackage(context.Context, api.PackageRef) (api.SignedPackage, error) {
	return o.signed, nil
}

func (o offeredPackage) LinkPackageFile(context.Context, api.PackageRef) (io.ReadCloser, error) {
	return io.NopCloser(strings.NewReader(o.content)), nil
}

func TestDownloadedPackageIsVerified(t *testing.T) {
	own, err := pki.NewCA(1, time.Now())
	foreign, foreignErr := pki.NewCA(1, time.Now())
	if err != nil || foreignErr != nil {
		t.Fatal(err, foreignErr)
	}
	fileOf := func(content string) api.PackageFile {
		return api.PackageFile{Digest: fmt.Sprintf("sha256:%x", sha256.Sum256([]byte(content))), Size: int64(len(content))}
	}
	sign := func(ca pki.CA, ref api.PackageRef) api.SignedPackage {
		p, err := credential.SignPackage(ca.Key, ref, fileOf("agent"))
		if err != nil {
			t.Fatal(err)
		}
		return p
	}
	want := api.PackageRef{Version: "2", Arch: "amd64", Format: api.DebPackage}
	replaced := sign(own, want)
	replaced.PackageFile = fileOf("other")
	const unsigned, altered = "is not signed by this node's CA", "does not match its signed digest"
	for name, c := range map[string]struct {
		offer offeredPackage
		err   string
	}{
		"intact":             {offeredPackage{sign(own, want), "agent"}, ""},
		"altered":            {offeredPackage{sign(own, want), "Agent"}, altered},
		"truncated":          {offeredPackage{sign(own, want), "agen"}, "ended after 4 of 5 bytes"},
		"extended":           {offeredPackage{sign(own, want), "agent and more"}, altered},
		"other digest":       {offeredPackage{replaced, "other"}, unsigned},
		"other CA":           {offeredPackage{sign(foreign, want), "agent"}, unsigned},
		"other version":      {offeredPackage{sign(own, api.PackageRef{Version: "1", Arch: "amd64", Format: api.DebPackage}), "agent"}, unsigned},
		"other architecture": {offeredPackage{sign(own, api.PackageRef{Version: "2", Arch: "arm64", Format: api.DebPackage}), "agent"}, unsigned},
	} {
		err := downloadPackage(t.Context(), c.offer, own.PEM(), want, filepath.Join(t.TempDir(), "file"))
		if (err == nil) != (c.err == "") || err != nil && !strings.Contains(err.Error(), c.err) || errors.As(err, new(notOfferedError)) {
			t.Errorf("%s: got %#v, want %q", name, err, c.err)
		}
	}
}

// A failingSource is a control plane that answers every request with an error.
type failingSource struct {
	packageSource
	err error
}

func (f failingSource) LinkPackage(context.Context, api.PackageRef) (api.SignedPackage, error) {
	return api.SignedPackage{}, f.err
}

func TestOnlyAMissingPackageAllowsOtherSources(t *testing.T) {
	for cause, want := range map[error]bool{
		api.Problemf(api.CodeNotFound, "no package"):     true,
		api.Problemf(api.CodeUnavailable, "no database"): false,
		api.Problemf(api.CodeTooMany, "slow down"):       false,
		api.Problemf(api.CodeUnauthenticated, "revoked"): false,
		errors.New("connection refused"):                 false,
	} {
		err := downloadPackage(t.Context(), failingSource{err: cause}, nil, api.PackageRef{}, filepath.Join(t.TempDir(), "file"))
		if got := errors.As(err, new(notOfferedError)); err == nil || got != want {
			t.Errorf("%v: other sources allowed = %v, want %v; error: %v", cause, got, want, err)
		}
	}
}

func TestTarballUpdate(t *testing.T) {
	dir := t.TempDir()
	program := filepath.Join(dir, "muster-host")
	write := func(path string, content []byte) {
		t.Helper()
		if err := os.WriteFile(path, content, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	install := func(name string, content []byte) error {
		var b bytes.Buffer
		z := gzip.NewWriter(&b)
		w := tar.NewWriter(z)
		headerErr := w.WriteHeader(&tar.Header{Name: name, Size: int64(len(content))})
		_, err := w.Write(content)
		if err := errors.Join(headerErr, err, w.Close(), z.Close()); err != nil {
			t.Fatal(err)
		}
		write(filepath.Join(dir, "tarball"), b.Bytes())
		return installTarball(dir, program, filepath.Join(dir, "tarball"), "2")
	}
	wantInstalled := func(when string, content []byte, version string) string {
		t.Helper()
		got, _ := os.ReadFile(program)
		digest, _ := digestFile(program)
		if v := tarballVersion(dir, digest); !bytes.Equal(got, content) || v != version {
			t.Errorf("%s: the program is %q of version %q, want %q of version %q", when, got, v, content, version)
		}
		return digest
	}
	native, err := os.ReadFile("/bin/true")
	if err != nil {
		t.Fatal(err)
	}
	native = native[:64]
	foreign, old := bytes.Clone(native), []byte("old")
	foreign[18]++
	write(program, old)
	if err := install("muster-host", foreign); err == nil || !strings.Contains(err.Error(), "is not for") {
		t.Errorf("another architecture: %v", err)
	}
	if err := install("musterd", native); err == nil || !strings.Contains(err.Error(), "no program muster-host") {
		t.Errorf("another program: %v", err)
	}
	before := wantInstalled("after refusals", old, "")
	if err := install("muster-host", native); err != nil {
		t.Fatal(err)
	}
	after := wantInstalled("after the update", native, "2")
	write(program, old)
	wantInstalled("after a manual replacement", old, "")
	if err := storeFile(filepath.Join(dir, rolledBackFile), agent.RolledBack{Digest: after, Restored: before}); err != nil {
		t.Fatal(err)
	}
	wantInstalled("after a rollback", old, "2")

	for path, want := range map[string]string{"/usr/local/bin/muster-host": "/usr/local/bin/muster-host", installedProgram: ""} {
		write(filepath.Join(dir, agentUnit), []byte(agentUnits(path)[agentUnit]))
		if got := tarballProgram(dir); got != want {
			t.Errorf("the unit runs %s: got %q, want %q", path, got, want)
		}
	}
}
