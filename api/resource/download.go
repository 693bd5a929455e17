package resource

import (
	"net/url"
	"strings"
)

// ChecksumHash converts a declared SHA-256 checksum to the format of Hash.
func ChecksumHash(checksum string) string { return "sha256:" + strings.ToLower(checksum) }

const maxURLBytes = 8 << 10

// checkDownload validates the URL and the SHA-256 checksum of a download. Its errors never quote
// the URL, which may contain credentials.
func checkDownload(address, checksum string, report reportFunc) {
	switch {
	case address == "":
		report("url", "is required")
	case !isHTTPURL(address):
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

// isHTTPURL reports whether address is an http or https URL with a host.
func isHTTPURL(address string) bool {
	u, err := url.Parse(address)
	if err != nil {
		return false
	}
	return (u.Scheme == "http" || u.Scheme == "https") && u.Hostname() != ""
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

// visitSecretURL calls visit for a URL that has a user name, password, query or fragment, because
// those may hold credentials.
func visitSecretURL(visit visitFunc, address *string) {
	if PublicURL(*address) != *address {
		visit(urlField, address)
	}
}

// HasURLUser reports whether one of r's URLs contains a user name or password.
func (r *Resource) HasURLUser() (found bool) {
	r.mapSecrets(func(field, text string) string {
		if field != urlField {
			return text
		}
		if u, err := url.Parse(text); err == nil && u.User != nil {
			found = true
		}
		return text
	})
	return found
}
