package host

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/client"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/linux"
	"muster.internal/internal/sys/atomicfile"
)

// Files in the state directory for rolling back an agent update. They are not protected
// by the state lock, because a rollback must not wait for an agent that hangs.
const (
	provenFile     = "proven"           // executable of the last agent version that reached the control plane
	candidateFile  = "candidate.json"   // agent.Candidate, while a new agent version has not reached the control plane
	rolledBackFile = "rolled-back.json" // agent.RolledBack for the last rollback
)

// installedProgram is where packages install the agent.
const installedProgram = "/usr/bin/muster-host"

// connectTimeout is how long the last working agent version tries to reach the control
// plane. If it succeeds, the new version is to blame for not connecting.
const connectTimeout = 20 * time.Second

// A rollback is one check of whether to undo an agent update. The last version that
// reached the control plane runs it before each start of the agent's unit, after each
// exit, and periodically until the new version connects.
type rollback struct {
	e                 *env
	dir, program      string
	within            time.Duration
	failed            bool // the agent has just exited abnormally
	proven, installed string
	last              agent.RolledBack
}

// rollbackCommand is run by the agent's systemd unit, not by operators.
func rollbackCommand(ctx context.Context, e *env) error {
	r := rollback{e: e, failed: badResult(os.Getenv("SERVICE_RESULT"))}
	if err := e.parseFlags("rollback", func(f *flag.FlagSet) {
		f.Usage = func() {
			fmt.Fprint(f.Output(), `usage: muster-host rollback [flags]

Checks whether a newly installed version must be rolled back. The agent's systemd
unit runs this command with the last version that connected to the control plane.
That version replaces the new one, and reports the rollback, if the new one fails
three times or does not connect in time. If the older version cannot connect
either, the new one is not to blame and stays installed.

flags:
`)
			printFlags(f)
		}
		f.StringVar(&r.dir, "state", stateDir, "the agent's state directory")
		f.StringVar(&r.program, "program", installedProgram, "path of the installed executable")
		f.DurationVar(&r.within, "within", agent.CandidateTimeout, "how long a new version may take to connect")
	}); err != nil {
		return err
	}
	return r.check(ctx)
}

// badResult reports whether systemd's SERVICE_RESULT shows an abnormal exit. It is
// empty if the process has not exited.
func badResult(result string) bool { return result != "" && result != "success" }

func (r *rollback) check(ctx context.Context) (err error) {
	if r.installed, err = digestFile(r.program); err != nil {
		return err // the program was removed or is being replaced
	}
	if r.proven, err = digestFile(filepath.Join(r.dir, provenFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	var was agent.Candidate
	for file, into := range map[string]any{candidateFile: &was, rolledBackFile: &r.last} {
		if err := loadFile(filepath.Join(r.dir, file), into); err != nil {
			r.e.logf("%v", err) // continue as if the file were missing
		}
	}
	boot, err := bootID()
	if err != nil {
		return err
	}
	c, verdict, cause := was.Judge(r.installed, r.proven, r.last, r.failed, r.within, momentOf(boot))
	if verdict == agent.Overdue {
		if err := r.tryConnect(ctx); err != nil {
			r.e.logf("the installed version did not connect within %v, but the previous one cannot either: %v", r.within, err)
			verdict, c.Outage = agent.Probation, true
		} else if c.Outage { // the new version may still be waiting for its next attempt
			r.e.logf("the control plane is reachable again; the installed version has another %v to connect", r.within)
			verdict, c.Outage, c.Since = agent.Probation, false, momentOf(boot)
		} else if now, err := digestFile(filepath.Join(r.dir, provenFile)); err != nil || now != r.proven {
			return err // the new version connected in the meantime
		}
	}
	switch {
	case verdict == agent.Rejected || verdict == agent.Overdue:
		return r.restoreProven(cause)
	case verdict == agent.Proven:
		return credential.Drop(filepath.Join(r.dir, candidateFile))
	case c != was:
		return storeFile(filepath.Join(r.dir, candidateFile), c)
	}
	return nil
}

// tryConnect checks whether this version can reach the control plane.
func (r *rollback) tryConnect(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	remote, _, err := openNodeClient(r.dir)
	if err != nil {
		return err
	}
	defer remote.Close()
	_, err = remote.LinkOwned(ctx)
	return err
}

// openNodeClient returns a client with the node certificate in the state directory dir, and
// the CA certificates that it trusts.
func openNodeClient(dir string) (remote *client.Client, ca []byte, err error) {
	c, err := credential.Load(credentialFile(dir))
	if err != nil {
		return nil, nil, err
	}
	id, err := credential.LoadIdentity(identityFile(dir))
	if err != nil {
		return nil, nil, err
	}
	if id.Certificate == nil {
		return nil, nil, errNoCertificate
	}
	remote, err = newCommandClient(dir, c, client.Trust{CA: []byte(c.CA), Pair: id.TLS()})
	return remote, []byte(c.CA), err
}

// restoreProven replaces the installed executable with the last version that reached
// the control plane. It records the rollback first, so that repeating it after a power
// loss loses nothing.
func (r *rollback) restoreProven(cause string) error {
	if r.installed != r.last.Digest || r.proven != r.last.Restored {
		b := agent.RolledBack{Digest: r.installed, Package: packageVersion(r.dir), Reason: cause, At: time.Now(), Restored: r.proven}
		if agent.IsAgentVersion(b.Package, api.Build) { // the executable was replaced manually, so the package is not to blame
			b.Package = ""
		}
		if err := storeFile(filepath.Join(r.dir, rolledBackFile), b); err != nil {
			return err
		}
	}
	if err := copyProgram(filepath.Join(r.dir, provenFile), r.program, 0o755); err != nil {
		return err
	}
	r.e.logf("the installed version of muster-host was rolled back: %s", cause)
	if err := credential.Drop(filepath.Join(r.dir, candidateFile)); err != nil {
		return err
	}
	return killReplaced(r.program)
}

// ownDigest returns the digest of the running executable, or "" if it is unreadable.
var ownDigest = sync.OnceValue(func() string {
	digest, _ := digestFile("/proc/self/exe")
	return digest
})

// readRollback is agent.RollbackReader's method for the state directory dir. A record that
// is damaged, or unreadable because the caller is not root, counts as none.
func readRollback(dir string) (current *resource.AgentRollback, ever bool) {
	var b agent.RolledBack
	if err := loadFile(filepath.Join(dir, rolledBackFile), &b); err != nil || b.Digest == "" {
		return nil, false
	}
	if b.Restored != ownDigest() { // spares reading the package database
		return nil, true
	}
	return b.InEffect(ownDigest(), packageVersion(dir)), true
}

var _ agent.RollbackReader = (*link)(nil)

func (l *link) Rollback() (*resource.AgentRollback, bool) { return readRollback(l.dir) }

// packageVersion returns the installed version of the muster-host package, or "" if it
// is unknown.
func packageVersion(dir string) string {
	if program := tarballProgram(localUnitDir); program != "" {
		digest, _ := digestFile(program)
		return tarballVersion(dir, digest)
	}
	drivers, err := linux.New(slog.New(slog.DiscardHandler)).Resources("")
	if err != nil {
		return ""
	}
	defer drivers.Close()
	is, err := drivers.Read(resource.AgentPackage)
	if err != nil {
		return ""
	}
	return is[resource.FieldVersion]
}

// killReplaced kills the processes still running the replaced executable. The service
// manager then restarts the agent by itself.
func killReplaced(program string) error {
	links, err := filepath.Glob("/proc/[0-9]*/exe")
	if err != nil {
		return err
	}
	for _, l := range links {
		if runs, err := os.Readlink(l); err != nil || runs != program+" (deleted)" {
			continue
		}
		pid, err := strconv.Atoi(filepath.Base(filepath.Dir(l)))
		if err == nil {
			err = syscall.Kill(pid, syscall.SIGKILL)
		}
		if err != nil && !errors.Is(err, syscall.ESRCH) {
			return err
		}
	}
	return nil
}

// ownProgram returns the file at the path that this program was started from.
func ownProgram() (fs.FileInfo, error) {
	path, err := os.Executable()
	if err != nil {
		return nil, err
	}
	return os.Stat(path)
}

// saveProven saves the running executable as the last version that connected.
func saveProven(dir string) error {
	file := filepath.Join(dir, provenFile)
	now, err := digestFile("/proc/self/exe")
	if err != nil {
		return err
	}
	if kept, err := digestFile(file); err != nil || kept != now {
		if err := copyProgram("/proc/self/exe", file, 0o700); err != nil {
			return err
		}
	}
	return credential.Drop(filepath.Join(dir, candidateFile))
}

// copyProgram streams the file, which is as large as the rest of the agent's memory.
func copyProgram(from, to string, mode fs.FileMode) error {
	program, err := os.Open(from)
	if err != nil {
		return err
	}
	defer program.Close()
	return atomicfile.ReplaceFrom(to, program, mode)
}

func digestFile(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		return "", err
	}
	return hex.EncodeToString(sum.Sum(nil)), nil
}

// loadFile decodes a small JSON file. If the file is missing, into is unchanged.
func loadFile(path string, into any) error {
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = json.Unmarshal(text, into)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}

func storeFile(path string, v any) error {
	text, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return atomicfile.Replace(path, append(text, '\n'), 0o600)
}
