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

// An agentUpdater wraps the machine's resource drivers. It handles the agent's own package, which it gets
// from the control plane, and passes all other resources through.
type agentUpdater struct {
	*driver.Resources
	ctx      context.Context // ends a download
	dir      string          // the state directory
	program  string          // path of the agent if it was installed from the tarball, and otherwise ""
	declared string          // declared version of the agent's package
}

func newAgentUpdater(ctx context.Context, drivers *driver.Resources, dir string) *agentUpdater {
	return &agentUpdater{Resources: drivers, ctx: ctx, dir: dir, program: tarballProgram(localUnitDir)}
}

// Expect implements agent.DeclarationReader.
func (u *agentUpdater) Expect(d *resource.Declaration, names map[string]string) {
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Package != nil && r.Ref() == resource.AgentPackage {
			u.declared = r.Package.Version
		}
	}
	u.Resources.Expect(d, names)
}

// Read returns the current state of a resource. For the agent's package, it reports the declared version if
// the installed one differs only by the release suffix that rpm and pacman append.
func (u *agentUpdater) Read(ref resource.Ref) (resource.State, error) {
	if ref == resource.AgentPackage && u.program != "" {
		return readTarballState(u.dir, u.program)
	}
	current, err := u.Resources.Read(ref)
	if ref == resource.AgentPackage && current != nil && agent.IsAgentVersion(current[resource.FieldVersion], u.declared) {
		current[resource.FieldVersion] = u.declared
	}
	return current, err
}

func (u *agentUpdater) Create(r *resource.Resource, text string) error { return u.Update(r, text, nil) }

// Update changes a resource to match its declaration.
func (u *agentUpdater) Update(r *resource.Resource, text string, current resource.State) error {
	if startsDocker(r) {
		if err := checkDockerRange(u.dir); err != nil {
			return err
		}
	}
	return u.Resources.Update(r, text, current)
}

// ChangePackages changes a batch of packages. It installs the agent's package from the control plane,
// and turns to the machine's package sources only if the control plane says that it lacks that version.
// Otherwise an outage, or someone who blocks the connection, would decide which file is installed.
func (u *agentUpdater) ChangePackages(batch, optional []*resource.Resource) error {
	r := batch[0] // the agent's package is always alone in its batch
	if r.Ref() != resource.AgentPackage || r.Absent || r.Package.Version == "" {
		return u.Resources.ChangePackages(batch, optional)
	}
	ref := api.PackageRef{Version: r.Package.Version, Arch: runtime.GOARCH, Format: api.TarballPackage}
	if u.program == "" {
		ref.Format = u.PackageFormat()
	}
	if ref.Format == "" {
		return u.Resources.ChangePackages(batch, optional)
	}
	err := u.install(ref)
	if err == nil {
		return nil
	}
	canUseSources := errors.As(err, new(notOfferedError)) && u.program == ""
	if !canUseSources {
		return fmt.Errorf("cannot install muster-host %s: %w", ref.Version, err)
	}
	if sourcesErr := u.Resources.ChangePackages(batch, optional); sourcesErr != nil {
		return agent.PackageErrors{r.Ref(): fmt.Errorf("%w. From this machine's package sources: %w", err, sourcesErr)}
	}
	return nil
}

// install downloads the given package of the agent from the control plane, verifies it and installs it.
func (u *agentUpdater) install(ref api.PackageRef) error {
	ctx, cancel := context.WithTimeout(u.ctx, packageDownloadTimeout)
	defer cancel()
	remote, ca, err := openNodeClient(u.dir)
	if errors.Is(err, fs.ErrNotExist) {
		return notOfferedError{errors.New("this machine has no control plane")}
	}
	if err != nil {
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

// downloadPackage downloads the package that ref identifies to the given file. It returns nil only if one of the
// PEM certificates in ca has signed exactly the downloaded content as that package.
func downloadPackage(ctx context.Context, from packageSource, ca []byte, ref api.PackageRef, file string) error {
	p, err := from.LinkPackage(ctx, ref)
	if api.IsCode(err, api.CodeNotFound) {
		return notOfferedError{err}
	}
	if err != nil {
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
	// If the control plane's storage fails midway, a response without a Content-Length just ends early,
	// without an error, so check the size.
	if size < p.Size {
		return fmt.Errorf("the download of %s ended after %d of %d bytes; "+
			"if that repeats, check blob %s in the control plane's storage", p.Name, size, p.Size, p.Digest)
	}
	if fmt.Sprintf("sha256:%x", sum.Sum(nil)) != p.Digest {
		return fmt.Errorf("%s does not match its signed digest; "+
			"delete blob %s from the control plane's storage, and upload the package again", p.Name, p.Digest)
	}
	return nil
}
