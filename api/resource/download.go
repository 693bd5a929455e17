package resource

import (
	"net/url"
	"slices"
	"strconv"
	"strings"
)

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

// FilesIntact is the FieldFiles of an archive whose files are as they were unpacked.
const FilesIntact = "as unpacked"

// systemDirectories lists directories that many programs share. An archive replaces its
// directory, so adopting one of these would move sshd, the agent or its state away.
var systemDirectories = strings.Fields(`/bin /boot /etc /etc/ssh /etc/systemd /etc/systemd/system /home /lib /lib64 /opt
	/root /run /sbin /srv /tmp /usr /usr/bin /usr/lib /usr/lib64 /usr/libexec /usr/sbin /usr/share /usr/local /usr/local/bin
	/usr/local/lib /usr/local/sbin /usr/local/share /var /var/lib /var/log /zones`)

func (a *Archive) validateFields(report reportFunc) {
	checkPath(a.Path, report)
	if slices.Contains(systemDirectories, a.Path) {
		report("path", "an archive replaces its whole directory, so it cannot be %s; use a directory of its own, such as /opt/NAME, and declare symlinks to its files", a.Path)
	}
	checkAccess("", a.Owner, a.Group, report)
	checkDownload(a.URL, a.SHA256, report)
	if a.StripComponents < 0 {
		report("strip_components", "must not be negative")
	}
}

// state omits the URL, so that a change of mirror downloads nothing.
func (a *Archive) state() State {
	s := pathState(KindArchive, "", a.Owner, a.Group, ChecksumHash(a.SHA256))
	s[FieldStripComponents], s[FieldFiles] = strconv.Itoa(a.StripComponents), FilesIntact
	return s
}

// ChecksumHash converts a declared SHA-256 checksum to the format of Hash.
func ChecksumHash(checksum string) string { return "sha256:" + strings.ToLower(checksum) }

const maxURLBytes = 8 << 10

// checkDownload never quotes the URL, which may contain credentials.
func checkDownload(address, checksum string, report reportFunc) {
	u, err := url.Parse(address)
	switch {
	case address == "":
		report("url", "is required")
	case err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "":
		report("url", "must be an http or https URL, with any special characters in a password percent-encoded")
	case len(address) > maxURLBytes:
		report("url", "is longer than %d bytes", maxURLBytes)
	}
	switch {
	case checksum == "":
		report("sha256", "is required with url; get it from the publisher or with sha256sum")
	case !isHash(ChecksumHash(checksum)):
		report("sha256", "%q must be 64 hexadecimal digits", checksum)
	}
}

// DownloadURL returns the URL of a downloaded file or an archive, or "".
func (r *Resource) DownloadURL() string {
	switch {
	case r.File != nil:
		return r.File.URL
	case r.Archive != nil:
		return r.Archive.URL
	}
	return ""
}

// withURL returns a copy of a file or archive with another URL.
func (r Resource) withURL(address string) Resource {
	if r.File != nil {
		f := *r.File
		f.URL, r.File = address, &f
	} else {
		a := *r.Archive
		a.URL, r.Archive = address, &a
	}
	return r
}

// PublicURL returns a URL without the parts that may hold credentials: the user name, the
// password, the query and the fragment. It also accepts URLs with module variables.
func PublicURL(address string) string {
	if end := strings.IndexAny(address, "?#"); end >= 0 {
		address = address[:end]
	}
	scheme, rest, _ := strings.Cut(address, "://")
	authority, _, _ := strings.Cut(rest, "/")
	if at := strings.LastIndexByte(authority, '@'); at >= 0 {
		return scheme + "://" + rest[at+1:]
	}
	return address
}

// HasURLUser reports whether one of r's URLs contains a user name or password.
func (r *Resource) HasURLUser() bool {
	hasUser := func(address string) bool {
		u, err := url.Parse(address)
		return err == nil && u.User != nil
	}
	return hasUser(r.DownloadURL()) || r.VM != nil && slices.ContainsFunc(r.VM.Disks, func(d VMDisk) bool { return hasUser(d.URL) })
}
