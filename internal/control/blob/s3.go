package blob

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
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
	// partSize is the memory that one upload takes. With S3's 10,000 parts, it allows blobs of 156 GiB.
	partSize = 16 << 20
	// requestTimeout bounds an operation that transfers no content.
	requestTimeout = 30 * time.Second
	// abortTimeout is how long a canceled upload may take to delete its parts.
	abortTimeout = 10 * time.Second
)

// A bucket is a Store in S3-compatible storage.
type bucket struct {
	client       *minio.Client
	name, prefix string
}

// openBucket takes the endpoint, region and credentials from the variables that the AWS
// tools use. Its errors quote neither URL, in case someone put a secret there.
func openBucket(location string) (*bucket, error) {
	u, err := url.Parse(location)
	if err != nil || u.Scheme != "s3" || u.User != nil || u.RawQuery != "" || u.Fragment != "" || s3utils.CheckValidBucketNameStrict(u.Host) != nil {
		return nil, errors.New("the blob storage must have the form s3://BUCKET[/PREFIX]; put the server in AWS_ENDPOINT_URL, and the credentials in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}
	server, err := url.Parse(cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), "https://s3.amazonaws.com"))
	if err != nil || server.Scheme != "https" && server.Scheme != "http" || server.Host == "" || server.User != nil || strings.Trim(server.Path, "/") != "" {
		return nil, errors.New("AWS_ENDPOINT_URL must have the form https://HOST[:PORT]")
	}
	creds := credentials.NewChainCredentials([]credentials.Provider{&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}})
	if v, err := creds.GetWithContext(nil); err != nil || v.AccessKeyID == "" || v.SecretAccessKey == "" {
		return nil, fmt.Errorf("no credentials for %s: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_SHARED_CREDENTIALS_FILE", location)
	}
	client, err := minio.New(server.Host, &minio.Options{Creds: creds, Secure: server.Scheme == "https", Region: os.Getenv("AWS_REGION"), MaxRetries: 3})
	if err != nil {
		return nil, fmt.Errorf("cannot use AWS_ENDPOINT_URL: %w", err)
	}
	return &bucket{client, u.Host, strings.Trim(path.Clean("/"+u.Path), "/")}, nil
}

func (b *bucket) sub(name string) *bucket {
	return &bucket{b.client, b.name, path.Join(b.prefix, name)}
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
	errors.As(err, &reply)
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
	// The client aborts a failed upload with the context that it was given, so that must
	// outlive the caller's.
	upload, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer safego.OnDone(ctx, func() { safego.After(abortTimeout, cancel) })()
	content := NewVerifier(r, digest, size)
	if size == 0 { // the client would not read it
		if _, err := io.Copy(io.Discard, content); err != nil {
			return err
		}
	}
	// Content-MD5 protects each part on its way. Unlike signed chunks, every server supports it.
	_, err = b.client.PutObject(upload, b.name, key, content, size, minio.PutObjectOptions{PartSize: partSize, SendContentMd5: true, DisableContentSha256: true})
	return cmp.Or(content.Err(), b.classify(err))
}

func (b *bucket) Open(ctx context.Context, digest string) (io.ReadSeekCloser, error) {
	// GetObject sends nothing until the first read, when it is too late for an error status.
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
	// A canceled listing ends without an error.
	return all, b.classify(ctx.Err())
}

func (b *bucket) Remove(ctx context.Context, digest string) error {
	key, err := b.key(digest)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := b.classify(b.client.RemoveObject(ctx, b.name, key, minio.RemoveObjectOptions{})); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
