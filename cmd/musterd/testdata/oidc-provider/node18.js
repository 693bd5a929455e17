// Supplies what oidc-provider needs and Node.js 18, the version in Debian 12, lacks. This
// module is also a loader hook that substitutes itself for node:crypto, because a built-in
// module cannot be given a new export.
import crypto from 'node:crypto';

export * from 'node:crypto';
export default crypto;
export const hash = (algorithm, data, encoding = 'hex') => crypto.createHash(algorithm).update(data).digest(encoding);

export const resolve = (specifier, context, next) =>
  next(specifier === 'node:crypto' && context.parentURL !== import.meta.url ? import.meta.url : specifier, context);

URL.parse ??= (url, base) => (URL.canParse(url, base) ? new URL(url, base) : null);
globalThis.crypto ??= crypto.webcrypto;
