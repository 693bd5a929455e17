package host

import (
	"archive/tar"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/sys/atomicfile"
)

// This file fetches the files that a replica of musterd needs when a module runs it on a node. It is the
// only way in which the master key reaches a node: the key is never part of a declaration.

const (
	// replicaSetupTimeout is how long fetch-replica waits for the control plane. If all replicas are
	// starting at once, none can answer, and each then uses the files that it already has.
	replicaSetupTimeout = 20 * time.Second
	// runningVersion is the value of --version that copies musterd from the replica that answers.
	runningVersion = "running"
)

// A replicaDir is the state directory of a musterd that a module runs. Its unprivileged owner can replace
// any file with a symbolic link, so this code, which runs as root, must not follow links to write or
// disclose a file.
type replicaDir struct {
	path     string
	uid, gid int // of its owner, who runs musterd
}

// fetchReplicaCommand fills or refreshes the state directory of a replica.
func fetchReplicaCommand(ctx context.Context, e *env) error {
	var state, version string
	args, err := e.flagsAndArgs("fetch-replica", "DIR", 1, func(f *flag.FlagSet) {
		f.StringVar(&state, "state", stateDir, "the agent's state directory")
		f.StringVar(&version, "version", runningVersion, "version of an uploaded package of musterd, or that of the running replicas")
	})
	if err != nil {
		return err
	}
	info, err := os.Stat(args[0])
	if err != nil {
		return err
	}
	owner := info.Sys().(*syscall.Stat_t)
	d := replicaDir{path: args[0], uid: int(owner.Uid), gid: int(owner.Gid)}

	remote, ca, err := openNodeClient(state)
	var setup api.ReplicaSetup
	if err == nil {
		defer remote.Close()
		setup, err = d.fetchSetup(ctx, remote)
	}
	if err != nil {
		// The control plane may be down, and this replica may be needed to bring it back. So let the
		// replica start with the files from an earlier fetch, if it has them.
		if d.has("store.env") && d.has("musterd") {
			fmt.Fprintf(e.err, "muster-host: starting the musterd replica with the files that it has: %v\n", err)
			return nil
		}
		return fmt.Errorf("cannot get the replica's key and database login: %w", err)
	}
	if err := d.saveSetup(setup); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, packageDownloadTimeout)
	defer cancel()
	if version == runningVersion {
		err = d.copyRunningProgram(ctx, remote, setup)
	} else {
		err = d.installPackage(ctx, remote, ca, api.PackageRef{Version: version, Arch: runtime.GOARCH, Format: api.ServerPackage})
	}
	if err != nil {
		return fmt.Errorf("cannot install musterd: %w", err)
	}
	return nil
}

func (d replicaDir) file(name string) string { return filepath.Join(d.path, name) }

func (d replicaDir) has(name string) bool {
	_, err := os.Stat(d.file(name))
	return err == nil
}

func (d replicaDir) read(name string) ([]byte, error) {
	f, err := os.OpenFile(d.file(name), os.O_RDONLY|syscall.O_NOFOLLOW, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(f)
}

func (d replicaDir) write(name, text string) error {
	if err := atomicfile.Replace(d.file(name), []byte(text), 0o600); err != nil {
		return err
	}
	return os.Lchown(d.file(name), d.uid, d.gid)
}

// fetchSetup asks the control plane for the master key and a database login. The login's password is
// generated here once and saved, so that an existing store.env stays valid even if a response is lost.
func (d replicaDir) fetchSetup(ctx context.Context, from api.ReplicaLinkService) (api.ReplicaSetup, error) {
	password, err := d.read("password")
	if err != nil {
		password = []byte(rand.Text())
		if err := d.write("password", string(password)); err != nil {
			return api.ReplicaSetup{}, err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, replicaSetupTimeout)
	defer cancel()
	return from.LinkReplica(ctx, api.ReplicaRequest{Password: string(password)})
}

// saveSetup writes the master key, the database's CA and the database URL to the directory.
func (d replicaDir) saveSetup(s api.ReplicaSetup) error {
	if s.StoreCA != "" {
		if err := d.write("database-ca.pem", s.StoreCA); err != nil {
			return err
		}
		separator := "?"
		if strings.Contains(s.Store, "?") {
			separator = "&"
		}
		s.Store += separator + "sslrootcert=" + url.PathEscape(d.file("database-ca.pem"))
	}
	if err := d.write("master.key", s.MasterKeys); err != nil {
		return err
	}
	// The new URL lists the current database servers, so the list that musterd saved earlier is obsolete.
	if err := os.Remove(d.file("database-hosts")); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return d.write("store.env", "MUSTER_STORE='"+s.Store+"'\n")
}

// copyRunningProgram downloads the executable of the replica that sent s, unless the directory already has it.
func (d replicaDir) copyRunningProgram(ctx context.Context, from api.ReplicaLinkService, s api.ReplicaSetup) error {
	if s.Arch != runtime.GOARCH {
		return fmt.Errorf("the running replica is built for %s, and this machine is %s; "+
			"upload the package muster with muster image agent add, and set the module's musterd_version", s.Arch, runtime.GOARCH)
	}
	if digest, err := digestFile(d.file("musterd")); err == nil && "sha256:"+digest == s.Program.Digest {
		return nil
	}
	body, err := from.LinkReplicaProgram(ctx)
	if err != nil {
		return err
	}
	defer body.Close()
	return d.replaceProgram(io.LimitReader(body, s.Program.Size+1), s.Program.Digest)
}

// installPackage downloads the Debian package ref from the control plane, and extracts only musterd from it
// into the directory. ca holds the certificates that may have signed the package.
func (d replicaDir) installPackage(ctx context.Context, from *client.Client, ca []byte, ref api.PackageRef) error {
	private, err := os.MkdirTemp("", "muster-replica-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(private)
	file := filepath.Join(private, "muster.deb")
	if err := downloadPackage(ctx, from, ca, ref, file); err != nil {
		return err
	}
	unpack := exec.CommandContext(ctx, "dpkg-deb", "--fsys-tarfile", file)
	out, err := unpack.StdoutPipe()
	if err != nil {
		return err
	}
	if err := unpack.Start(); err != nil {
		return err
	}
	defer func() {
		out.Close()
		_ = unpack.Wait() // dpkg-deb fails if the pipe is closed before the archive's end
	}()
	files := tar.NewReader(out)
	for {
		h, err := files.Next()
		if err != nil {
			return fmt.Errorf("cannot find usr/bin/musterd in %s: %w", ref, err)
		}
		if filepath.Clean("/"+h.Name) == "/usr/bin/musterd" {
			return d.replaceProgram(files, "")
		}
	}
}

// replaceProgram atomically replaces the file musterd with the given content. If a digest is given, the
// content must match it.
func (d replicaDir) replaceProgram(content io.Reader, digest string) error {
	fresh := d.file("musterd.new")
	os.Remove(fresh)
	defer os.Remove(fresh)
	f, err := os.OpenFile(fresh, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o755)
	if err != nil {
		return err
	}
	sum := sha256.New()
	_, err = io.Copy(io.MultiWriter(f, sum), content)
	if err = errors.Join(err, f.Chmod(0o755), f.Sync(), f.Close()); err != nil {
		return err
	}
	if digest != "" && fmt.Sprintf("sha256:%x", sum.Sum(nil)) != digest {
		return errors.New("the download is incomplete, or came from a replica with another version; the next start tries again")
	}
	if err := os.Rename(fresh, d.file("musterd")); err != nil {
		return err
	}
	return atomicfile.SyncDir(d.path)
}
