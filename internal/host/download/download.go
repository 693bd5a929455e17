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

// Limits bounds a download, so that a faulty server causes a failure and not an endless wait.
type Limits struct {
	Bytes int64         // the largest size
	Idle  time.Duration // the longest time without receiving data
	Total time.Duration // the longest time for the whole download
}

// DefaultLimits applies to declared files and archives.
var DefaultLimits = Limits{Bytes: MaxFileBytes, Idle: 30 * time.Second, Total: 15 * time.Minute}

// Verified streams a URL to w, and returns an error unless the content has the given
// hash. After an error the caller must discard what was written. Errors contain no credentials.
func Verified(ctx context.Context, w io.Writer, address, hash string, limits Limits) error {
	got, err := fetch(ctx, w, address, limits)
	// Strip every url.Error wrapper, because it repeats the URL, which may contain credentials.
	var withURL *url.Error
	for errors.As(err, &withURL) {
		err = withURL.Err
	}
	if err != nil {
		// The error is not wrapped, or the caller would take an errno from the network for a failure
		// to write the file.
		return fmt.Errorf("cannot download %s: %v", resource.PublicURL(address), err)
	}
	if got != hash {
		return fmt.Errorf("the download from %s has the checksum %s, not the declared %s, so nothing was changed; "+
			"check url and sha256", resource.PublicURL(address), got, hash)
	}
	return nil
}

// fetch copies the content at address to w, within the limits, and returns the content's hash.
func fetch(ctx context.Context, w io.Writer, address string, limits Limits) (hash string, err error) {
	ctx, stop := context.WithTimeoutCause(ctx, limits.Total, fmt.Errorf("it did not finish within %v", limits.Total))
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
	sink := io.MultiWriter(w, sum, timerReset{idle, limits.Idle})
	n, err := io.Copy(sink, io.LimitReader(response.Body, limits.Bytes+1))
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
			// The Referer would reveal the query of the previous URL, which may contain a token.
			next.Header.Del("Referer")
			if len(earlier) > 10 {
				return errors.New("too many redirects")
			}
			return nil
		},
	}
}

// currentRootCAs reads the machine's CA bundle anew. crypto/x509 reads the bundle only once, and
// would miss a CA that an earlier resource has installed. A nil result makes TLS use the default
// pool of crypto/x509.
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
