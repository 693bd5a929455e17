package host

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver"
)

const (
	downloadFile           = "update.download" // in the state directory, while a package is installed
	packageDownloadTimeout = 30 * time.Minute
)

// An agentUpdater is the machine's resources, except that it gets the agent's own package from
// the control plane.
type agentUpdater struct {
	*driver.Resources
	dir      string // the state directory
	program  string // the agent's path if it was installed from the tarball
	declared string // version of the agent's package
}

func newAgentUpdater(drivers *driver.Resources, dir string) *agentUpdater {
	return &agentUpdater{Resources: drivers, dir: dir, program: tarballProgram(localUnitDir)}
}

// Expect implements agent.DeclarationReader.
func (u *agentUpdater) Expect(d *resource.Declaration, names map[string]string, mayChange func(*resource.Resource) bool) {
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Package != nil && r.Ref() == resource.AgentPackage {
			u.declared = r.Package.Version
		}
	}
	u.Resources.Expect(d, names, mayChange)
}

func (u *agentUpdater) Read(ref resource.Ref) (resource.State, error) {
	if ref == resource.AgentPackage && u.program != "" {
		return readTarballState(u.dir, u.program)
	}
	is, err := u.Resources.Read(ref)
	if ref == resource.AgentPackage && is != nil && agent.IsAgentVersion(is[resource.FieldVersion], u.declared) {
		is[resource.FieldVersion] = u.declared
	}
	return is, err
}

func (u *agentUpdater) Create(r *resource.Resource, text string) error { return u.Update(r, text, nil) }

// Update turns to the machine's package sources only if the control plane has no such package.
// Otherwise an outage, or someone who blocks the link, would decide which file is installed.
func (u *agentUpdater) Update(r *resource.Resource, text string, current resource.State) error {
	if r.Ref() != resource.AgentPackage || r.Package.Version == "" {
		return u.Resources.Update(r, text, current)
	}
	ref := api.PackageRef{Version: r.Package.Version, Arch: runtime.GOARCH, Format: api.TarballPackage}
	if u.program == "" {
		ref.Format = u.PackageFormat()
	}
	if ref.Format == "" {
		return u.Resources.Update(r, text, current)
	}
	err := u.install(ref)
	switch notOffered := errors.As(err, new(notOfferedError)); {
	case err == nil:
		return nil
	case !notOffered || u.program != "":
		return fmt.Errorf("cannot install muster-host %s: %w", ref.Version, err)
	}
	if fromSources := u.Resources.Update(r, text, current); fromSources != nil {
		return fmt.Errorf("%w. From this machine's package sources: %w", err, fromSources)
	}
	return nil
}

func (u *agentUpdater) install(ref api.PackageRef) error {
	ctx, cancel := context.WithTimeout(context.Background(), packageDownloadTimeout)
	defer cancel()
	remote, ca, err := openNodeClient(u.dir)
	if errors.Is(err, fs.ErrNotExist) {
		return notOfferedError{errors.New("this machine has no control plane")}
	} else if err != nil {
		return err
	}
	defer remote.Close()
	file, err := filepath.Abs(filepath.Join(u.dir, downloadFile))
	if err != nil {
		return err
	}
	defer os.Remove(file)
	if err := downloadPackage(ctx, remote, ca, ref, file); err != nil {
		return err
	}
	if u.program != "" {
		return installTarball(u.dir, u.program, file, ref.Version)
	}
	return u.InstallAgentFile(file, ref)
}

// A notOfferedError means that the control plane lacks a package, or that there is no control plane.
type notOfferedError struct{ error }

// A packageSource is the part of api.LinkService that serves packages.
type packageSource interface {
	LinkPackage(ctx context.Context, ref api.PackageRef) (api.SignedPackage, error)
	LinkPackageFile(ctx context.Context, ref api.PackageRef) (io.ReadCloser, error)
}

// downloadPackage writes a package to file. It returns nil only if the content is what one of
// the PEM certificates in ca has signed for ref.
func downloadPackage(ctx context.Context, from packageSource, ca []byte, ref api.PackageRef, file string) error {
	p, err := from.LinkPackage(ctx, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return notOfferedError{err}
	} else if err != nil {
		return err
	}
	if !credential.VerifyPackage(ca, ref, p) {
		return fmt.Errorf("%s is not signed by this node's CA; compare with muster admin ca show", ref)
	}
	body, err := from.LinkPackageFile(ctx, ref)
	if err != nil {
		return err
	}
	defer body.Close()
	out, err := os.OpenFile(file, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	sum := sha256.New()
	size, err := io.Copy(io.MultiWriter(out, sum), io.LimitReader(body, p.Size+1))
	if err = errors.Join(err, out.Close()); err != nil {
		return fmt.Errorf("the download of %s failed: %w", p.Name, err)
	}
	if size < p.Size { // a response without a length ends normally if the storage fails
		return fmt.Errorf("the download of %s ended after %d of %d bytes; if that repeats, check blob %s in the control plane's storage", p.Name, size, p.Size, p.Digest)
	}
	if fmt.Sprintf("sha256:%x", sum.Sum(nil)) != p.Digest {
		return fmt.Errorf("%s does not match its signed digest; delete blob %s from the control plane's storage, and upload the package again", p.Name, p.Digest)
	}
	return nil
}
