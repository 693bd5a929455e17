package packages

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// sourcesStamp is the file that holds the digest of the package sources at the last complete refresh
// of the index. A reboot deletes the file, which only costs one more refresh.
const sourcesStamp = "run/muster-host-package-sources"

// sourcesDigest returns a digest of the package manager's repository configuration files. It returns
// "" if there are none.
func (p *Driver) sourcesDigest(m *manager) string {
	var list []byte
	for _, source := range m.sources {
		_ = filepath.WalkDir(filepath.Join(p.root, source), func(path string, _ fs.DirEntry, _ error) error {
			info, err := os.Stat(path)
			if err != nil {
				return nil // most machines lack some of these paths
			}
			if !info.Mode().IsRegular() {
				return nil
			}
			// Hash the content, because a changed file can have the same modification time. A large
			// file is unlikely to be configuration, so its size stands in for its content.
			var content []byte
			if info.Size() < 1<<20 {
				content, _ = os.ReadFile(path)
			}
			list = fmt.Appendf(list, "%s %v %d %x\n", path, info.Mode(), info.Size(), sha256.Sum256(content))
			return nil
		})
	}
	if list == nil {
		return ""
	}
	return fmt.Sprintf("%x", sha256.Sum256(list))
}

// refreshIfSourcesChanged refreshes the index if the package sources or their signing keys have changed
// since the last refresh, or since the last attempt at one.
func (p *Driver) refreshIfSourcesChanged(m *manager) {
	stamp, _ := os.ReadFile(filepath.Join(p.root, sourcesStamp))
	if digest := p.sourcesDigest(m); digest != string(stamp) && digest != p.triedSources {
		p.refreshIndex(m)
	}
}

// refreshIndex downloads the package index. A failure is only saved in refreshErr, since
// the repository that failed may not be the one needed.
func (p *Driver) refreshIndex(m *manager) {
	p.refreshed = true
	p.triedSources = p.sourcesDigest(m)
	out, err := p.run(m, m.refresh)
	p.refreshLackedSpace = lackedSpace(out, err)
	if isBusy(err) {
		// The package manager was not free, so this does not count as an attempt.
		p.refreshed = false
		p.triedSources = ""
		p.refreshErr = err
		return
	}

	record := p.lastRefresh()
	now := time.Now().UTC().Truncate(time.Second)
	p.refreshErr = explainRefresh(m, out, err)
	if p.refreshErr != nil {
		record.Error = p.refreshErr.Error()
		record.FailingSince = cmp.Or(record.FailingSince, now)
	} else {
		record = refreshRecord{At: now}
		// If this write fails, the next install only refreshes the index again.
		_ = os.WriteFile(filepath.Join(p.root, sourcesStamp), []byte(p.triedSources), 0o644)
	}
	text, _ := json.Marshal(record) // times and strings always encode
	// If this write fails, the index only looks older than it is.
	_ = os.WriteFile(filepath.Join(p.root, refreshFile), text, 0o644)
}

// isBusy reports whether a command failed because another process holds the package manager's lock,
// or was canceled so that a change of packages could take the lock.
func isBusy(err error) bool { return errors.Is(err, errLocked) || errors.Is(err, context.Canceled) }

// explainRefresh takes the output and the error of a refresh command. It returns nil if the command
// has read every repository, and otherwise an error with the cause and a remedy.
func explainRefresh(m *manager, out string, err error) error {
	for line := range strings.Lines(out) {
		// A line about a signature points at the signing keys, not the network, and is handled below.
		if m.fetchFailed.matches(line) && !strings.Contains(line, "signature") {
			return fmt.Errorf("refreshing the package index failed; check the node's gateway, resolver and mirror: %s", summarize(line))
		}
	}
	const badSources = "refreshing the package index failed; check the package sources and their signing keys: %s"
	if err != nil {
		return fmt.Errorf(badSources, summarize(cmp.Or(out, err.Error())))
	}
	if m.fetchFailed.matches(out) { // the command can skip a repository and still exit with status 0
		return fmt.Errorf(badSources, summarize(out))
	}
	return nil
}

// Refresh downloads the package lists now. It fails if any repository could not be read.
func (p *Driver) Refresh() error {
	m, err := p.findManager()
	if err != nil {
		return err
	}
	p.refreshIndex(m)
	return p.refreshErr
}

// refreshFile holds a refreshRecord. The modification times of the package lists cannot show when
// the lists were refreshed, because the package manager sets those times to the ones on the mirror.
const refreshFile = "var/cache/muster-host-package-lists"

// A refreshRecord has the time of the last complete refresh. If attempts have failed since then, it
// also has the latest error and the time of the first failure.
type refreshRecord struct {
	At           time.Time `json:"at"`
	Error        string    `json:"error,omitempty"`
	FailingSince time.Time `json:"failing_since,omitzero"`
}

func (p *Driver) lastRefresh() (r refreshRecord) {
	text, _ := os.ReadFile(filepath.Join(p.root, refreshFile))
	_ = json.Unmarshal(text, &r) // without a readable record, there was no refresh
	return r
}
