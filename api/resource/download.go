package resource

import (
	"net/url"
	"strings"
)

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

// visitSecretURL visits a URL if it may hold credentials.
func visitSecretURL(visit visitFunc, address *string) {
	if PublicURL(*address) != *address {
		visit(urlField, address)
	}
}

// HasURLUser reports whether one of r's URLs contains a user name or password.
func (r *Resource) HasURLUser() (found bool) {
	r.mapSecrets(func(field, text string) string {
		if field == urlField {
			u, err := url.Parse(text)
			found = found || err == nil && u.User != nil
		}
		return text
	})
	return found
}
