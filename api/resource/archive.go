package resource

import (
	"slices"
	"strconv"
	"strings"
)

// KindArchive is the kind of an Archive.
const KindArchive Kind = "archive"

// An Archive is a directory that holds the unpacked contents of a downloaded tar or zip
// file.
type Archive struct {
	Path   string `json:"path"`
	URL    string `json:"url"`
	SHA256 string `json:"sha256"` // of the download, in hexadecimal
	// StripComponents is the number of leading directories to drop from each name.
	StripComponents int    `json:"strip_components,omitempty"`
	Owner           string `json:"owner,omitempty"` // of everything unpacked; default "root"
	Group           string `json:"group,omitempty"`
}

// FilesIntact is the value of FieldFiles in the State of an archive whose files have not changed
// since they were unpacked.
const FilesIntact = "as unpacked"

// systemDirectories lists directories that many programs share. An archive replaces its
// directory, so adopting one of these would move sshd, the agent or its state away.
var systemDirectories = strings.Fields(`/bin /boot /etc /etc/ssh /etc/systemd /etc/systemd/system /home /lib /lib64 /opt
	/root /run /sbin /srv /tmp /usr /usr/bin /usr/lib /usr/lib64 /usr/libexec /usr/sbin /usr/share /usr/local /usr/local/bin
	/usr/local/lib /usr/local/sbin /usr/local/share /var /var/lib /var/log /zones`)

func (*Archive) traits() traits {
	return traits{
		kind: KindArchive, class: classTree, keyField: "path",
		removal: removals{created: RemovalRemove, adopted: RemovalRestore},
	}
}

func (a *Archive) key() string                { return a.Path }
func (a *Archive) cloneInto(r *Resource)      { r.Archive = new(*a) }
func (*Archive) stores() []Store              { return nil }
func (a *Archive) eachSecret(visit visitFunc) { visitSecretURL(visit, &a.URL) }

func (a *Archive) eachText(visit visitFunc) {
	visit("path", &a.Path)
	visit("url", &a.URL)
	visit("sha256", &a.SHA256)
	visit("owner", &a.Owner)
	visit("group", &a.Group)
}

func (a *Archive) validate(_ scope, report reportFunc) {
	checkPath(a.Path, report)
	if slices.Contains(systemDirectories, a.Path) {
		report("path", "an archive replaces its whole directory, so it cannot be %s; "+
			"use a directory of its own, such as /opt/NAME, and declare symlinks to its files", a.Path)
	}
	checkAccess("", a.Owner, a.Group, report)
	checkDownload(a.URL, a.SHA256, report)
	if a.StripComponents < 0 {
		report("strip_components", "must not be negative")
	}
}

// desiredState identifies the archive by its checksum and omits the URL, so that the agent does not
// download the same archive again when only the URL changes.
func (a *Archive) desiredState(map[string]string) (State, error) {
	s := pathState(KindArchive, "", a.Owner, a.Group, ChecksumHash(a.SHA256))
	s[FieldStripComponents] = strconv.Itoa(a.StripComponents)
	s[FieldFiles] = FilesIntact
	return s, nil
}
