package blob

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"path"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"muster.internal/api"
	"muster.internal/internal/image"
	"muster.internal/internal/sys/safego"
)

const (
	// partSize is the size of each part of a multipart upload, and so the memory that one upload
	// takes. S3 allows 10,000 parts, which limits a blob to 156 GiB.
	partSize = 16 << 20
	// requestTimeout bounds an operation that transfers no content.
	requestTimeout = 30 * time.Second
	// maxUploadSilence is how long an upload may make no progress. A server sends nothing while it stores
	// a part or joins the parts, which can take minutes on slow disks.
	maxUploadSilence = 10 * time.Minute
	// abortTimeout is how long a canceled upload may take to delete its parts.
	abortTimeout = 10 * time.Second
)

// A bucket is a Store in S3-compatible storage.
type bucket struct {
	client       *minio.Client
	uploader     *minio.Client // like client, but with newUploadTransport
	name, prefix string
}

// openBucket returns the bucket at location, which is s3://BUCKET[/PREFIX]. It takes the endpoint,
// region and credentials from the environment variables that the AWS tools use. Its errors do not
// quote an invalid location or endpoint, in case someone put a secret there.
func openBucket(location string) (*bucket, error) {
	u, ok := parseBucketURL(location)
	if !ok {
		return nil, errors.New("the blob storage must have the form s3://BUCKET[/PREFIX]; " +
			"put the server in AWS_ENDPOINT_URL, and the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}
	server, ok := parseEndpoint(cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), "https://s3.amazonaws.com"))
	if !ok {
		return nil, errors.New("AWS_ENDPOINT_URL must have the form https://HOST[:PORT]")
	}
	creds := credentials.NewChainCredentials([]credentials.Provider{&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}})
	noCredentials := fmt.Errorf("no credentials for %s: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_SHARED_CREDENTIALS_FILE", location)
	key, err := creds.GetWithContext(nil)
	if err != nil {
		return nil, noCredentials
	}
	if key.AccessKeyID == "" || key.SecretAccessKey == "" {
		return nil, noCredentials
	}
	options := minio.Options{Creds: creds, Secure: server.Scheme == "https", Region: os.Getenv("AWS_REGION"), MaxRetries: 3}
	client, err := minio.New(server.Host, &options)
	if err != nil {
		return nil, fmt.Errorf("cannot use AWS_ENDPOINT_URL: %w", err)
	}
	if options.Transport, err = newUploadTransport(options.Secure, maxUploadSilence); err != nil {
		return nil, err
	}
	uploader, err := minio.New(server.Host, &options)
	if err != nil {
		return nil, err
	}
	return &bucket{client, uploader, u.Host, strings.Trim(path.Clean("/"+u.Path), "/")}, nil
}

// newUploadTransport returns a transport whose requests fail only after no byte has been sent or received
// for the time maxSilence. The S3 client's own transport waits one minute for a response, and forever for a
// server that stops reading.
func newUploadTransport(isSecure bool, maxSilence time.Duration) (*http.Transport, error) {
	transport, err := minio.DefaultTransport(isSecure)
	if err != nil {
		return nil, err
	}
	transport.ResponseHeaderTimeout = 0
	dial := transport.DialContext
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		return progressConn{conn, maxSilence}, nil
	}
	return transport, nil
}

// A progressConn postpones its deadline, for both directions, whenever it begins to read or write,
// and when a write ends.
type progressConn struct {
	net.Conn
	maxSilence time.Duration
}

func (c progressConn) Read(b []byte) (int, error) {
	c.postponeDeadline()
	return c.Conn.Read(b)
}

func (c progressConn) Write(b []byte) (int, error) {
	c.postponeDeadline()
	defer c.postponeDeadline() // the read of the response is already waiting, and must not pay for a slow last write
	return c.Conn.Write(b)
}

func (c progressConn) postponeDeadline() {
	_ = c.SetDeadline(time.Now().Add(c.maxSilence)) // fails only if the connection is closed, which the next call reports
}

// parseBucketURL parses a URL of the form s3://BUCKET[/PREFIX].
func parseBucketURL(text string) (u *url.URL, ok bool) {
	u, err := url.Parse(text)
	if err != nil {
		return nil, false
	}
	hasOtherParts := u.User != nil || u.RawQuery != "" || u.Fragment != ""
	return u, u.Scheme == "s3" && !hasOtherParts && s3utils.CheckValidBucketNameStrict(u.Host) == nil
}

// parseEndpoint parses a URL of the form http[s]://HOST[:PORT].
func parseEndpoint(text string) (u *url.URL, ok bool) {
	u, err := url.Parse(text)
	if err != nil {
		return nil, false
	}
	isHTTP := u.Scheme == "https" || u.Scheme == "http"
	hasOtherParts := u.User != nil || strings.Trim(u.Path, "/") != ""
	return u, isHTTP && u.Host != "" && !hasOtherParts
}

// sub returns the store in the subdirectory name of b.
func (b *bucket) sub(name string) *bucket {
	return &bucket{b.client, b.uploader, b.name, path.Join(b.prefix, name)}
}

func (b *bucket) String() string { return "s3://" + b.name + "/" + b.prefix }

func (b *bucket) key(digest string) (string, error) {
	if !image.ValidDigest(digest) {
		return "", api.Invalid("digest", "must be sha256: and 64 lower-case hex digits")
	}
	return b.prefix + "/" + strings.TrimPrefix(digest, "sha256:"), nil
}

// classify wraps an error of the S3 client in this package's errors.
func (b *bucket) classify(err error) error {
	var reply minio.ErrorResponse
	errors.As(err, &reply) // reply stays zero unless err is a response from the server
	switch {
	case err == nil:
		return nil
	case reply.Code == minio.NoSuchKey:
		return fmt.Errorf("%s: %w", b, fs.ErrNotExist)
	case reply.Code == minio.NoSuchBucket, reply.StatusCode == http.StatusForbidden, reply.StatusCode == http.StatusUnauthorized:
		return fmt.Errorf("%w: %s: %s; %w", ErrUnavailable, b, reply.Code, ErrRefused)
	}
	return fmt.Errorf("%w: %s: %v", ErrUnavailable, b, err)
}

func (b *bucket) Put(ctx context.Context, digest string, size int64, r io.Reader) error {
	key, err := b.key(digest)
	if err != nil {
		return err
	}
	// After a failure, the S3 client deletes the uploaded parts using the upload's own context. To
	// leave time for the deletion, that context is canceled abortTimeout later than ctx.
	upload, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	unregister := safego.OnDone(ctx, func() { safego.After(abortTimeout, cancel) })
	defer unregister()
	content := NewVerifier(r, digest, size)
	if size == 0 { // the S3 client does not read empty content, which would then go unverified
		if _, err := io.Copy(io.Discard, content); err != nil {
			return err
		}
	}
	// Content-MD5 detects corruption of a part in transit. Every server supports it, which is not true
	// of the alternative, chunks signed with SHA-256.
	options := minio.PutObjectOptions{PartSize: partSize, SendContentMd5: true, DisableContentSha256: true}
	_, err = b.uploader.PutObject(upload, b.name, key, content, size, options)
	if content.Err() != nil {
		return content.Err() // the content is at fault, not the server
	}
	return b.classify(err)
}

func (b *bucket) Open(ctx context.Context, digest string) (io.ReadSeekCloser, error) {
	// Check now that the blob exists. GetObject sends no request until the first read, and by then an
	// HTTP handler that serves the blob can no longer respond with an error status.
	if _, err := b.Stat(ctx, digest); err != nil {
		return nil, err
	}
	key, err := b.key(digest)
	if err != nil {
		return nil, err
	}
	object, err := b.client.GetObject(ctx, b.name, key, minio.GetObjectOptions{})
	if err != nil {
		return nil, b.classify(err)
	}
	return object, nil
}

func (b *bucket) Stat(ctx context.Context, digest string) (Info, error) {
	key, err := b.key(digest)
	if err != nil {
		return Info{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	o, err := b.client.StatObject(ctx, b.name, key, minio.StatObjectOptions{})
	return Info{digest, o.Size, o.LastModified}, b.classify(err)
}

func (b *bucket) List(ctx context.Context) (all []Info, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	for o := range b.client.ListObjectsIter(ctx, b.name, minio.ListObjectsOptions{Prefix: b.prefix + "/"}) {
		if o.Err != nil {
			return nil, b.classify(o.Err)
		}
		if digest := "sha256:" + strings.TrimPrefix(o.Key, b.prefix+"/"); image.ValidDigest(digest) {
			all = append(all, Info{digest, o.Size, o.LastModified})
		}
	}
	// The iterator stops without an error when ctx ends, so the list could be incomplete.
	return all, b.classify(ctx.Err())
}

func (b *bucket) Remove(ctx context.Context, digest string) error {
	key, err := b.key(digest)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	err = b.classify(b.client.RemoveObject(ctx, b.name, key, minio.RemoveObjectOptions{}))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
