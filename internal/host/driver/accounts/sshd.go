package accounts

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/api/resource"
	"muster.internal/internal/host/safepath"
	"muster.internal/internal/host/tool"
)

// CheckKeysFiles returns an error if adding or revoking the user's keys has no effect: sshd does not read
// the file that has the declared keys, or also reads another file that has a revoked key.
func (d *Driver) CheckKeysFiles(want *resource.User) error {
	revoked := map[string]bool{} // by resource.KeyIdentity
	for _, r := range d.revoked {
		if r.User == want.Name && r.Key != "" {
			revoked[r.Key] = true
		}
	}
	managesKeys := want.SSHKeys != nil
	if len(revoked) == 0 && !(managesKeys && d.mayMoveKeys()) {
		return nil
	}
	u, err := d.findUser(want.Name)
	if err != nil {
		return err
	}
	if u == nil {
		return nil
	}
	out := &tool.Tail{Limit: 1 << 20}
	command := []string{"sshd", "-T", "-f", filepath.Join(d.sshdDir, "sshd_config"), "-C", "user=" + u.name}
	if tool.RunTo(out, command, lookupTimeout, nil) != nil {
		return nil // sshd is missing or cannot start, so it reads no keys at all
	}
	files := u.keysFiles(out.String())
	if managesKeys {
		if err := u.checkKeysAreRead(files, len(want.SSHKeys) > 0); err != nil {
			return err
		}
	}
	return u.checkRevokedKeys(files, revoked)
}

// mayMoveKeys reports whether sshd's configuration names a file of keys other than the usual one. It
// saves running sshd for each user on most machines.
func (d *Driver) mayMoveKeys() bool {
	files, _ := filepath.Glob(filepath.Join(d.sshdDir, "sshd_config.d/*")) // the pattern is valid
	for _, file := range append(files, filepath.Join(d.sshdDir, "sshd_config")) {
		text, _ := os.ReadFile(file) // sshd cannot use an unreadable file either
		for line := range strings.Lines(string(text)) {
			line = strings.ToLower(strings.TrimSpace(line))
			if strings.HasPrefix(line, "authorizedkeysfile") && !slices.Contains(strings.Fields(line), ".ssh/authorized_keys") {
				return true
			}
		}
	}
	return false
}

// keysFiles returns the paths from which sshd reads the user's keys, given the output of "sshd -T".
func (u *localUser) keysFiles(config string) (files []string) {
	setting := regexp.MustCompile(`(?mi)^authorizedkeysfile (.*)`).FindStringSubmatch(config)
	if setting == nil {
		return []string{u.keysPath()}
	}
	tokens := strings.NewReplacer("%%", "%", "%h", u.home, "%u", u.name, "%U", strconv.Itoa(u.uid), "~/", u.home+"/")
	for _, file := range strings.Fields(setting[1]) {
		file = tokens.Replace(file)
		if !filepath.IsAbs(file) {
			file = filepath.Join(u.home, file)
		}
		files = append(files, filepath.Clean(file))
	}
	return files
}

func (u *localUser) keysPath() string { return filepath.Join(u.sshDir(), keysName) }

func hasContent(file string) bool {
	info, err := os.Stat(file)
	return err == nil && info.Size() > 0
}

// checkKeysAreRead returns an error if the managed file of keys is not among the files that sshd reads.
func (u *localUser) checkKeysAreRead(files []string, hasKeys bool) error {
	if slices.Contains(files, u.keysPath()) {
		return nil
	}
	if !hasKeys && !slices.ContainsFunc(files, hasContent) {
		return nil // the user is to have no keys, and has none
	}
	return fmt.Errorf("ssh_keys neither grants nor revokes access, because sshd reads %s and not %s; "+
		"declare that file instead, or change AuthorizedKeysFile", strings.Join(files, " "), u.keysPath())
}

// checkRevokedKeys returns an error if one of the files that sshd reads has a revoked key.
func (u *localUser) checkRevokedKeys(files []string, revoked map[string]bool) error {
	// A key in the managed file is meant to work: another module may grant it, or the user had it before its adoption.
	granted, _, _ := u.readKeys() // an unreadable file grants nothing
	isGranted := map[string]bool{}
	for line := range strings.Lines(granted) {
		isGranted[resource.KeyIdentity(line)] = true
		delete(revoked, resource.KeyIdentity(line))
	}
	if len(revoked) == 0 {
		return nil
	}
	isRevoked := func(identity string) bool { return revoked[identity] }
	for _, file := range files {
		if !hasContent(file) || isSameFile(file, u.keysPath()) {
			continue
		}
		text, err := u.readKeysAt(file)
		if err != nil {
			return fmt.Errorf("cannot check %s, which sshd also reads, for revoked keys: %w; replace it with a plain file, or remove it", file, err)
		}
		for i, line := range strings.Split(text, "\n") {
			isComment := strings.HasPrefix(strings.TrimSpace(line), "#")
			if isComment || isGranted[resource.KeyIdentity(line)] {
				continue
			}
			if slices.ContainsFunc(resource.KeyIdentities(line), isRevoked) {
				return fmt.Errorf("a revoked SSH key still works, because sshd also reads %s; remove line %d of that file", file, i+1)
			}
		}
	}
	return nil
}

func isSameFile(a, b string) bool {
	infoA, errA := os.Stat(a)
	infoB, errB := os.Stat(b)
	return errA == nil && errB == nil && os.SameFile(infoA, infoB)
}

// readKeysAt returns the content of a file of keys that the user may control.
func (u *localUser) readKeysAt(file string) (string, error) {
	dir, name, err := safepath.OpenParent(file)
	if err != nil {
		return "", err
	}
	defer unix.Close(dir)
	text, _, err := u.readKeysIn(dir, name)
	return text, err
}
