//! The place of an archive: a prefix in an S3 bucket, or a directory. Requests are retried with
//! backoff. Errors never contain credentials.

use std::fs::Permissions;
use std::future::ready;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::ErrorKind::NotFound;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{env, fmt, fs, io};

use anyhow::{Context, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, Certificate, ClientConfigKey, ClientOptions, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMode, RetryConfig,
};
use parking_lot::Mutex;
use sagedb_base::tls;
use sagedb_types::ids::{ClusterId, GroupId};
use sagedb_types::timeouts::progress::{LARGE_BYTES, slowest};
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::archive::envelope::{self, ArchiveKey, OBJECT_BYTES_MAX};
use crate::archive::errors::{SECRET_VARIABLES, redacted};
use crate::archive::names::{ArchiveObject, ObjectName};
use crate::archive::spool::Spool;
use crate::offline::history::BadObject;
use crate::store::threads::on_thread;

/// The longest pause between two attempts of a request, and the time for all of them.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the store may send nothing.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const LIST_RETRIES: usize = 8;
const SET_GROUP_ID: u32 = 0o2000;

/// The archives of any number of clusters. Clones share their connections.
#[derive(Clone)]
pub(crate) struct Bucket {
    location: Arc<str>,
    /// Empty until a directory has been available.
    stores: Arc<OnceCell<Stores>>,
    key: Option<Arc<ArchiveKey>>,
}

struct Stores {
    store: Arc<dyn ObjectStore>,
    /// The same store without [`SILENCE_MAX`], which would include the time of a large upload. That
    /// fails if TCP gets no acknowledgements for as long (`TCP_USER_TIMEOUT`, set by `reqwest`).
    uploads: Arc<dyn ObjectStore>,
    /// The place of the store, if that is a directory.
    directory: Option<PathBuf>,
}

/// The objects of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct ClusterArchive {
    bucket: Bucket,
    pub(crate) cluster: ClusterId,
    spool: Option<Arc<Mutex<Spool>>>,
}

impl Stores {
    fn open(location: &str) -> anyhow::Result<Self> {
        let [store, uploads]: [Arc<dyn ObjectStore>; 2] = match location.split_once("://") {
            Some(("s3", path)) => {
                [Arc::new(open_s3(path, Some(SILENCE_MAX))?), Arc::new(open_s3(path, None)?)]
            }
            Some((scheme, _)) => {
                bail!("an archive is s3://bucket/prefix or a directory, not {scheme}://")
            }
            None => {
                fs::read_dir(location).with_context(|| location.to_owned())?;
                let files: Arc<dyn ObjectStore> =
                    Arc::new(LocalFileSystem::new_with_prefix(location)?.with_fsync(true));
                [Arc::clone(&files), files]
            }
        };

        let directory = (!location.contains("://")).then(|| fs::canonicalize(location));
        Ok(Self { store, uploads, directory: directory.transpose()? })
    }
}

impl Bucket {
    /// Opens `s3://bucket/prefix`, or a directory that exists. Sends no request.
    pub(crate) fn open(location: &str, key: Option<ArchiveKey>) -> anyhow::Result<Self> {
        let stores = Arc::new(Stores::open(location)?.into());
        Ok(Self { location: location.into(), stores, key: key.map(Arc::new) })
    }

    /// As [`Bucket::open`], but a directory is created and opened when it is first used. A server
    /// must start although the directory's mount is missing or hangs.
    pub(crate) fn for_server(location: &str, key: Option<ArchiveKey>) -> anyhow::Result<Self> {
        if location.contains("://") {
            return Self::open(location, key);
        }
        Ok(Self { location: location.into(), stores: Arc::default(), key: key.map(Arc::new) })
    }

    async fn stores(&self) -> anyhow::Result<&Stores> {
        let location = Arc::clone(&self.location);
        let create = move || {
            fs::create_dir_all(&*location).with_context(|| location.to_string())?;
            Stores::open(&location)
        };
        self.stores.get_or_try_init(|| async { on_thread(create).await? }).await
    }

    pub(crate) async fn clusters(&self) -> anyhow::Result<Vec<ClusterId>> {
        self.folders(None).await
    }

    pub(crate) fn of(&self, cluster: ClusterId) -> ClusterArchive {
        ClusterArchive { bucket: self.clone(), cluster, spool: None }
    }

    async fn folders<T: std::str::FromStr>(&self, parent: Option<&Path>) -> anyhow::Result<Vec<T>> {
        let store = &self.stores().await?.store;
        let folders = retrying(|| store.list_with_delimiter(parent)).await?.common_prefixes;
        Ok(folders.iter().filter_map(|folder| folder.filename()?.parse().ok()).collect())
    }
}

fn open_s3(path: &str, silence: Option<Duration>) -> anyhow::Result<impl ObjectStore + use<>> {
    ensure!(
        !path.contains(['@', '?']),
        "the URL of an archive takes no credentials or options; set the AWS_ variables"
    );
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    ensure!(
        !bucket.is_empty() && bucket.bytes().all(is_valid),
        "s3://{path} names no valid bucket"
    );

    // The library panics if these are not valid in a request.
    for name in ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"] {
        let is_url = |text: &str| text.parse::<http::Uri>().is_ok_and(|uri| uri.scheme().is_some());
        ensure!(
            env::var(name).ok().is_none_or(|text| is_url(&text)),
            "{name} is not a URL such as https://host:9000"
        );
    }
    for name in SECRET_VARIABLES.iter().chain(&["AWS_REGION", "AWS_DEFAULT_REGION"]) {
        let text = env::var(name).unwrap_or_default();
        ensure!(
            text.bytes().all(|byte| byte.is_ascii_graphic()),
            "{name} contains a space or a line break"
        );
    }

    tls::install_provider();
    let backoff = BackoffConfig { max_backoff: BACKOFF_MAX, ..BackoffConfig::default() };
    let retry = RetryConfig { backoff, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    // HTTP is used only if the endpoint says so.
    let mut builder = AmazonS3Builder::from_env()
        .with_client_options(client_options()?)
        .with_bucket_name(bucket)
        .with_allow_http(true);

    // Every store deletes single objects, and retention deletes few at a time.
    if env::var_os("AWS_DISABLE_BULK_DELETE").is_none() {
        builder = builder.with_disable_bulk_delete(true);
    }

    // By default, the library ends each request after 30 s, whatever its progress.
    let total = env::var_os("AWS_TIMEOUT").is_none().then(|| slowest(OBJECT_BYTES_MAX));
    for (key, limit) in [(ClientConfigKey::Timeout, total), (ClientConfigKey::ReadTimeout, silence)]
    {
        if let Some(limit) = limit {
            builder = builder
                .with_config(AmazonS3ConfigKey::Client(key), format!("{}s", limit.as_secs()));
        }
    }
    Ok(PrefixStore::new(builder.with_retry(retry).build().map_err(redacted)?, Path::parse(prefix)?))
}

/// The options that the library takes from the variables, and the CAs of `AWS_CA_BUNDLE`, which it
/// doesn't know.
fn client_options() -> anyhow::Result<ClientOptions> {
    let mut options = ClientOptions::new();
    for (name, value) in env::vars_os() {
        let name = name.to_str().and_then(|name| name.strip_prefix("AWS_")).unwrap_or_default();
        if let (Ok(key), Some(value)) = (name.to_ascii_lowercase().parse(), value.to_str()) {
            options = options.with_config(key, value);
        }
    }

    if let Some(bundle) = env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) {
        for authority in tls::certificates(bundle.as_ref()).context("AWS_CA_BUNDLE")? {
            options = options.with_root_certificate(Certificate::from_der(&authority)?);
        }
    }
    Ok(options)
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").finish_non_exhaustive()
    }
}

impl ClusterArchive {
    /// The path of an object or folder, relative to the bucket's prefix.
    pub(crate) fn path(&self, name: impl fmt::Display) -> String {
        format!("{}/{name}", self.cluster)
    }

    /// Stores an object durably, with a conditional write that never replaces another.
    pub(crate) async fn put(&self, name: ObjectName, content: Vec<u8>) -> anyhow::Result<()> {
        let path = self.path(name);
        let location = Path::from(path.as_str());
        let key = self.bucket.key.clone();
        let object = on_thread(move || envelope::seal(&path, &content, key.as_deref())).await??;

        // The library creates files that all users can read, so their folder must be private first.
        self.in_directory(self.cluster.to_string(), create_private_folder).await?;

        let Stores { store, uploads, .. } = self.bucket.stores().await?;
        let store = if object.len() < LARGE_BYTES { store } else { uploads };
        let limit = RETRY_TIMEOUT + SILENCE_MAX + slowest(object.len());
        let stored =
            timeout(limit, store.put_opts(&location, object.into(), PutMode::Create.into()));
        match stored.await.context("the store has not answered an upload")? {
            Ok(_) => self.in_directory(self.path(name), restrict_modes).await,
            // An earlier attempt has succeeded, or is still in progress. Names determine contents.
            Err(object_store::Error::AlreadyExists { .. }) => self.get(name).await.map(drop),
            Err(error) => {
                let error = redacted(error);
                let text = error.to_string();
                if text.contains("NotImplemented") || text.contains("not yet implemented") {
                    bail!("the store must support conditional writes (If-None-Match): {text}");
                }
                Err(error)
            }
        }
    }

    /// If the store is a directory, calls `change` with its root and with a path in it.
    async fn in_directory(
        &self,
        path: String,
        change: fn(&std::path::Path, &std::path::Path) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        let Some(root) = self.bucket.stores().await?.directory.clone() else { return Ok(()) };
        let path = root.join(path);
        on_thread(move || change(&root, &path).with_context(|| path.display().to_string())).await?
    }

    /// From now on, keeps what it downloads in a temporary file, if it can create one.
    pub(super) fn spool_downloads(&mut self) {
        if self.bucket.location.contains("://") {
            self.spool = Spool::new().ok().map(|spool| Arc::new(Mutex::new(spool)));
        }
    }

    /// The verified content of an object.
    ///
    /// # Errors
    /// [`BadObject`] if it is missing or corrupt.
    pub(crate) async fn get(&self, name: ObjectName) -> anyhow::Result<Vec<u8>> {
        let path = self.path(name);
        let mut spooled = None;
        if let Some(spool) = self.spool.clone() {
            let path = path.clone();
            spooled = on_thread(move || spool.lock().read(&path)).await?;
        }
        let object = match spooled {
            Some(object) => object,
            None => self.download(&path).await?,
        };

        let key = self.bucket.key.clone();
        let spool = self.spool.clone();
        on_thread(move || {
            if let Some(spool) = spool {
                spool.lock().keep(&path, &object);
            }
            envelope::open(&path, object, key.as_deref())
        })
        .await?
    }

    async fn download(&self, path: &str) -> anyhow::Result<Vec<u8>> {
        let response = match self.bucket.stores().await?.store.get(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => {
                return Err(BadObject::error(path, "it is missing"));
            }
            response => response.map_err(redacted)?,
        };
        if response.meta.size > OBJECT_BYTES_MAX as u64 {
            return Err(BadObject::error(path, "it is larger than any object of an archive"));
        }
        Ok(response.bytes().await.map_err(redacted)?.into())
    }

    /// The objects below a folder, in order. Ignores other files. With `after`, only those with
    /// higher names; then the folder must have no subfolders.
    pub(crate) async fn list(
        &self,
        folder: &str,
        after: Option<&str>,
    ) -> anyhow::Result<Vec<ArchiveObject>> {
        let Stores { store, directory, .. } = self.bucket.stores().await?;
        if let Some((directory, after)) = directory.clone().zip(after) {
            let path = directory.join(self.path(folder));
            let folder = folder.to_owned();
            let after = after.to_owned();
            let listed = on_thread(move || {
                list_files(&path, &folder, &after).with_context(|| path.display().to_string())
            });
            return listed.await?;
        }

        let prefix = Path::from(self.path(folder));
        let offset = after.map(|after| Path::from(self.path(after)));
        let mut objects: Vec<ArchiveObject> = retrying(|| {
            let listing = match &offset {
                Some(offset) => store.list_with_offset(Some(&prefix), offset),
                None => store.list(Some(&prefix)),
            };
            listing.try_filter_map(|meta| ready(Ok(parse(&meta)))).try_collect()
        })
        .await?;

        Ok(on_thread(move || {
            ArchiveObject::sort_by_name(&mut objects);
            objects
        })
        .await?)
    }

    /// The groups that have objects.
    pub(crate) async fn groups(&self) -> anyhow::Result<Vec<GroupId>> {
        self.bucket.folders(Some(&self.path("").into())).await
    }

    pub(crate) async fn delete(&self, names: Vec<ObjectName>) -> anyhow::Result<()> {
        let archive = self.clone();
        let paths = stream::iter(names).map(move |name| Ok(archive.path(name).into()));
        let mut results = self.bucket.stores().await?.store.delete_stream(paths.boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(redacted(error)),
            }
        }
        Ok(())
    }
}

fn create_private_folder(root: &std::path::Path, folder: &std::path::Path) -> io::Result<()> {
    if !folder.exists() {
        fs::create_dir_all(folder)?;
        fs::File::open(root)?.sync_all()?;
    }
    restrict_modes(root, folder)
}

/// Takes the rights of other users from `path`, and from its folders below `root`. The group keeps
/// its rights if `root` has the set-group-ID bit, which marks a directory that the group shares.
fn restrict_modes(root: &std::path::Path, path: &std::path::Path) -> io::Result<()> {
    let is_shared = fs::metadata(root)?.permissions().mode() & SET_GROUP_ID != 0;
    let others = if is_shared { 0o007 } else { 0o077 };

    for path in path.ancestors().take_while(|path| *path != root) {
        let mode = fs::metadata(path)?.permissions().mode();
        // Some network file systems have no modes, and only the owner can change one.
        if mode & others != 0
            && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & !others))
        {
            tracing::debug!(path = %path.display(), %error, "could not restrict a mode");
        }
    }
    Ok(())
}

fn parse(meta: &ObjectMeta) -> Option<ArchiveObject> {
    let (_cluster, name) = meta.location.as_ref().split_once('/')?;
    Some(listed(ObjectName::parse(name)?, meta.size, meta.last_modified.into()))
}

fn listed(name: ObjectName, bytes: u64, modified: SystemTime) -> ArchiveObject {
    ArchiveObject { name, bytes, stamp: fingerprint((bytes, modified)) }
}

/// A hash for use within this process.
pub(super) fn fingerprint(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Lists the end of a folder in a directory. A directory has no order, so all its names are read.
/// The library would make a URL of each, which is too slow for the log of a week.
fn list_files(path: &std::path::Path, folder: &str, after: &str) -> io::Result<Vec<ArchiveObject>> {
    let after = after.rsplit('/').next().unwrap_or_default();
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut objects = Vec::new();
    for entry in entries {
        let entry = entry?;
        let file = entry.file_name();
        let file = file.to_str().filter(|file| *file > after);
        let Some(name) = file.and_then(|file| ObjectName::parse(&format!("{folder}/{file}")))
        else {
            continue;
        };

        match fs::metadata(entry.path()) {
            Ok(metadata) => objects.push(listed(name, metadata.len(), metadata.modified()?)),
            Err(error) if error.kind() == NotFound => {}
            Err(error) => return Err(error),
        }
    }

    ArchiveObject::sort_by_name(&mut objects);
    Ok(objects)
}

/// Repeats a listing whose response breaks off. The library does that only for downloads.
async fn retrying<T, F: Future<Output = object_store::Result<T>>>(
    list: impl Fn() -> F,
) -> anyhow::Result<T> {
    for _ in 0..LIST_RETRIES {
        match list().await {
            Err(error) if error.to_string().contains("list response body") => {}
            result => return result.map_err(redacted),
        }
    }
    list().await.map_err(redacted)
}
