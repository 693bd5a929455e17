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

// sourcesStamp holds the digest of the package sources at the last complete refresh of
// the index. Losing it at a reboot costs one more refresh.
const sourcesStamp = "run/muster-host-package-sources"

// sourcesDigest identifies the state of the files that say where packages come from. It
// is empty if there are none.
func (p *Driver) sourcesDigest(m *manager) string {
	var list []byte
	for _, source := range m.sources {
		_ = filepath.WalkDir(filepath.Join(p.root, source), func(path string, _ fs.DirEntry, _ error) error {
			info, err := os.Stat(path)
			if err != nil || !info.Mode().IsRegular() {
				return nil
			}
			// The content, because times can repeat. The limit is for a stray large file.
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

// refreshIfSourcesChanged refreshes the index if it was built from other sources or keys.
func (p *Driver) refreshIfSourcesChanged(m *manager) {
	stamp, _ := os.ReadFile(filepath.Join(p.root, sourcesStamp))
	if digest := p.sourcesDigest(m); digest != string(stamp) && digest != p.triedSources {
		p.refreshIndex(m)
	}
}

// refreshIndex downloads the package index. A failure is only saved in refreshErr, since
// the repository that failed may not be the one needed.
func (p *Driver) refreshIndex(m *manager) {
	p.refreshed, p.triedSources = true, p.sourcesDigest(m)
	out, err := p.run(m, m.refresh)
	if isBusy(err) {
		p.refreshed, p.triedSources, p.refreshErr = false, "", err
		return
	}
	record, now := p.lastRefresh(), time.Now().UTC().Truncate(time.Second)
	if p.refreshErr = explainRefresh(m, out, err); p.refreshErr != nil {
		record.Error, record.FailingSince = p.refreshErr.Error(), cmp.Or(record.FailingSince, now)
	} else {
		record = refreshRecord{At: now}
		_ = os.WriteFile(filepath.Join(p.root, sourcesStamp), []byte(p.triedSources), 0o644) // without it, the next install refreshes again
	}
	text, _ := json.Marshal(record)                                   // times and strings always encode
	_ = os.WriteFile(filepath.Join(p.root, refreshFile), text, 0o644) // without it, the lists look older than they are
}

// isBusy reports whether a command could not run, or had to give way to another.
func isBusy(err error) bool { return errors.Is(err, errLocked) || errors.Is(err, context.Canceled) }

// explainRefresh returns why a refresh with this result did not read every repository, or nil.
func explainRefresh(m *manager, out string, err error) error {
	for line := range strings.Lines(out) {
		if m.fetchFailed.matches(line) && !strings.Contains(line, "signature") {
			return fmt.Errorf("refreshing the package index failed; check the node's gateway, resolver and mirror: %s", summarize(line))
		}
	}
	if err != nil || m.fetchFailed.matches(out) {
		return fmt.Errorf("refreshing the package index failed; check the package sources and their signing keys: %s", summarize(cmp.Or(out, fmt.Sprint(err))))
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

// refreshFile holds a refreshRecord. The lists' own times are those of the mirror's files.
const refreshFile = "var/cache/muster-host-package-lists"

// A refreshRecord has the time of the last complete refresh, and the error of a later attempt.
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
