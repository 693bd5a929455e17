// Package download fetches files whose SHA-256 is known: declared URLs, and the files of an image.
package download

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/proxy"
)

// MaxFileBytes is the size of the largest file that the agent downloads or backs up.
const MaxFileBytes = 1 << 30

// Limits bounds a download, which holds up the rest of the apply.
type Limits struct {
	Bytes       int64
	Idle, Total time.Duration
}

// DefaultLimits applies to declared files and archives.
var DefaultLimits = Limits{Bytes: MaxFileBytes, Idle: 30 * time.Second, Total: 15 * time.Minute}

// Verified streams a URL to w, and returns an error unless the content has the given
// hash. The caller must then discard what was written. Errors contain no credentials.
func Verified(w io.Writer, address, hash string, limits Limits) error {
	got, err := fetch(w, address, limits)
	var withURL *url.Error
	for errors.As(err, &withURL) {
		err = withURL.Err
	}
	if err != nil {
		// Not wrapped: an errno from the network is not an error in writing the file.
		return fmt.Errorf("cannot download %s: %v", resource.PublicURL(address), err)
	}
	if got != hash {
		return fmt.Errorf("the download from %s has the checksum %s, not the declared %s, so nothing was changed; check url and sha256", resource.PublicURL(address), got, hash)
	}
	return nil
}

func fetch(w io.Writer, address string, limits Limits) (hash string, err error) {
	ctx, stop := context.WithTimeoutCause(context.Background(), limits.Total, fmt.Errorf("it did not finish within %v", limits.Total))
	defer stop()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	idle := time.AfterFunc(limits.Idle, func() { cancel(fmt.Errorf("nothing was received for %v", limits.Idle)) })
	defer idle.Stop()

	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return "", errors.New("invalid URL")
	}
	request.Header.Set("User-Agent", "muster-host/"+api.Build)
	response, err := newDownloadClient().Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	tooLarge := fmt.Errorf("it is larger than %d MiB", limits.Bytes>>20)
	if code := response.StatusCode; code != http.StatusOK {
		return "", fmt.Errorf("the server answered %d %s", code, http.StatusText(code))
	}
	if response.ContentLength > limits.Bytes {
		return "", tooLarge
	}
	sum := sha256.New()
	n, err := io.Copy(io.MultiWriter(w, sum, timerReset{idle, limits.Idle}), io.LimitReader(response.Body, limits.Bytes+1))
	if n > limits.Bytes {
		err = tooLarge
	}
	return resource.FormatHash([sha256.Size]byte(sum.Sum(nil))), err
}

// A timerReset restarts a timer whenever data is written to it.
type timerReset struct {
	timer *time.Timer
	after time.Duration
}

func (t timerReset) Write(b []byte) (int, error) {
	t.timer.Reset(t.after)
	return len(b), nil
}

func newDownloadClient() *http.Client {
	return &http.Client{
		Transport: &http.Transport{
			Proxy:                  proxy.ForRequest,
			TLSClientConfig:        &tls.Config{RootCAs: currentRootCAs()},
			DisableKeepAlives:      true,
			DisableCompression:     true, // some servers label a .tar.gz as an encoded .tar
			MaxResponseHeaderBytes: 1 << 20,
		},
		CheckRedirect: func(next *http.Request, earlier []*http.Request) error {
			next.Header.Del("Referer") // it would pass the query on
			if len(earlier) > 10 {
				return errors.New("too many redirects")
			}
			return nil
		},
	}
}

// currentRootCAs reads the machine's CA bundle. crypto/x509 reads it only once, and would
// miss a CA that an earlier resource installed. A nil result selects that default.
func currentRootCAs() *x509.CertPool {
	if os.Getenv("SSL_CERT_DIR") != "" {
		return nil
	}
	for _, file := range []string{os.Getenv("SSL_CERT_FILE"), "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"} {
		pool := x509.NewCertPool()
		if bundle, err := os.ReadFile(file); err == nil && pool.AppendCertsFromPEM(bundle) {
			return pool
		}
	}
	return nil
}
