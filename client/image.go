package client

import (
	"context"
	"io"

	"muster.internal/api"
)

// Image implements [api.ImageService].
func (c *Client) Image(ctx context.Context, ref string) (api.Image, error) {
	return fetch[api.Image](ctx, c, newCall(api.OpImage).withPath("ref", ref))
}

// ImageByDigest implements [api.BooterService].
func (c *Client) ImageByDigest(ctx context.Context, digest string) (api.Image, error) {
	return c.Image(ctx, digest)
}

// HasBlob implements [api.ImageService].
func (c *Client) HasBlob(ctx context.Context, digest string) (bool, error) {
	err := c.do(ctx, newCall(api.OpHasBlob).withPath("digest", digest))
	if api.IsCode(err, api.CodeNotFound) {
		return false, nil
	}
	return err == nil, err
}

// PutBlob uploads the given number of bytes from r as the blob with the given digest. It has no
// timeout other than ctx, and is never retried once the server has received a part of the request.
func (c *Client) PutBlob(ctx context.Context, digest string, size int64, r io.Reader) error {
	k := newCall(api.OpPutBlob).withPath("digest", digest)
	k.stream = r
	resp, err := c.send(ctx, k, func() io.Reader { return io.LimitReader(r, size) }, size)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

// Blob opens a blob for reading. The caller must close the reader and verify the digest. A read
// fails if no data arrives for 50 seconds. There is no other timeout than ctx.
func (c *Client) Blob(ctx context.Context, digest string) (io.ReadCloser, error) {
	return c.download(ctx, newCall(api.OpBlob).withPath("digest", digest))
}

// download sends k and returns the body of the response. Reading the body has no overall time limit,
// but fails if the server stops sending data for too long.
func (c *Client) download(ctx context.Context, k call) (io.ReadCloser, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	resp, err := c.send(ctx, k, nil, 0)
	if err != nil {
		cancel(nil)
		return nil, err
	}
	abort := func() { cancel(c.interrupted(resp, errSilent)) }
	return idleLimitedBody{cancelOnClose{resp.Body, cancel}, abort}, nil
}
