package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"muster.internal/internal/host/passwd"
)

// setRootPassword fetches the root password's hash from a URL that works only once, and sets the password
// in the initrd. It returns the hash, for the caller to set in the root file system too. It returns
// passwd.NoPassword if there is no URL. On failure it returns "", which means that the current password
// stays. Errors never include the URL, which is secret until it has been used.
func (e *env) setRootPassword(ctx context.Context, url string) string {
	if url == "" {
		return passwd.NoPassword
	}
	hash, err := fetchPasswordHash(ctx, url)
	if err == nil {
		err = passwd.SetRootPassword("/etc", hash)
	}
	if err != nil {
		e.logf("continuing without the root password: %v", err)
		return ""
	}
	e.logf("root password is set")
	return hash
}

// fetchPasswordHash fetches the root password's hash from a URL that works only once. It does not wrap the
// errors of net/http, because they would include the secret URL.
func fetchPasswordHash(ctx context.Context, url string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return "", errors.New("invalid URL from the boot server")
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", errors.New("cannot reach the boot server")
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, 1024))
	if err != nil {
		return "", errors.New("the boot server's response was truncated")
	}
	text := strings.TrimSpace(string(body))
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("the boot server responded: %s", text)
	}
	return text, nil
}
