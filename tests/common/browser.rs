//! A headless Chromium, driven over the W3C `WebDriver` protocol.
//!
//! The protocol is JSON over HTTP, and the tests need only a few of its commands.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value as Json, json};

use super::http::fetch;
use super::node::url_of;
use super::process::Process;
use super::until::until;
use super::world::World;

/// The key of an element's id in responses (`WebDriver` §12.1).
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A browser with one page. Dropping it ends it.
#[derive(Debug)]
pub(crate) struct Browser {
    http: reqwest::Client,
    /// The URL of the session at the driver.
    session: String,
    _driver: Process,
}

impl Browser {
    pub(crate) async fn start(world: &mut World) -> Self {
        let port = world.port();
        let mut driver = world.launch("browser", "chromedriver", &[&format!("--port={port}")]);
        driver.env = vec![("TMPDIR".into(), world.directory().display().to_string())];
        let driver = Process::start(&driver).expect("chromedriver is installed");
        let mut browser =
            Self { http: world.http.client.clone(), session: url_of(port), _driver: driver };
        until("the driver is ready", async || browser.call("GET", "/status", &Json::Null).await)
            .await;
        let profile = world.directory().join("browser-profile");
        let args = [
            "--headless=new",
            "--no-sandbox", // which needs rights that containers don't have
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--host-resolver-rules=MAP *.test 127.0.0.1",
            "--window-size=1280,1000",
            "--remote-debugging-pipe", // so that the browser ends with its driver
            &format!("--user-data-dir={}", profile.display()),
        ];
        let wanted =
            json!({"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": args}}}});
        let session = browser.call("POST", "/session", &wanted).await.expect("a session");
        let id = session["sessionId"].as_str().expect("the id of the session");
        browser.session = format!("{}/session/{id}", browser.session);
        browser
    }

    async fn call(&self, method: &str, path: &str, body: &Json) -> Result<Json, String> {
        let method = method.parse().expect("a method");
        let mut request = self.http.request(method, format!("{}{path}", self.session));
        if !body.is_null() {
            request = request.body(body.to_string());
        }
        let response = fetch(request).await.map_err(|error| format!("{error:?}"))?;
        let response = response.check(200)?;
        let mut body: Json = serde_json::from_slice(&response.body).expect("JSON");
        Ok(body["value"].take())
    }

    pub(crate) async fn open(&self, url: &str) {
        self.call("POST", "/url", &json!({"url": url})).await.expect("the page opens");
    }

    /// Sends a command of the Chrome `DevTools` protocol.
    async fn devtools(&self, command: &str, parameters: Json) {
        let body = json!({"cmd": command, "params": parameters});
        self.call("POST", "/goog/cdp/execute", &body).await.expect(command);
    }

    /// Fills in the console's form, which it first opens if the cluster needs no password.
    pub(crate) async fn send_login(&self, user: &str, password: &str) {
        until("the form is shown", async || {
            self.command("#sign-in", "click", &json!({})).await.ok();
            self.command("#login-name", "clear", &json!({})).await
        })
        .await;
        self.enter("#login-name", user).await;
        self.enter("#login-token", password).await;
        self.click("#login-submit").await;
    }

    pub(crate) async fn sign_in(&self, user: &str, password: &str) {
        self.send_login(user, password).await;
        self.until_shows("#user", &format!("Signed in as {user}")).await;
    }

    pub(crate) async fn save_downloads_in(&self, directory: &Path) {
        let behavior = json!({"behavior": "allow", "downloadPath": directory});
        self.devtools("Browser.setDownloadBehavior", behavior).await;
    }

    /// Shows the page as a phone in dark mode does.
    pub(crate) async fn emulate_dark_phone(&self) {
        let screen = json!({"width": 390, "height": 1000, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", screen).await;
        let dark = json!({"name": "prefers-color-scheme", "value": "dark"});
        self.devtools("Emulation.setEmulatedMedia", json!({"features": [dark]})).await;
    }

    /// Checks that no matching element has content that is wider than the element.
    pub(crate) async fn assert_fits(&self, selector: &str) {
        let overflowing = "return [...document.querySelectorAll(arguments[0])]
            .filter((node) => node.scrollWidth > node.clientWidth)
            .map((node) => `${node.cloneNode().outerHTML}: ${node.scrollWidth} px`)";
        assert_eq!(self.run(overflowing, json!([selector])).await, json!([]));
    }

    /// Saves a picture of the page, if `SAGE_SCREENSHOTS` names a directory.
    pub(crate) async fn screenshot(&self, name: &str) {
        let Ok(directory) = std::env::var("SAGE_SCREENSHOTS") else { return };
        let picture = self.call("GET", "/screenshot", &Json::Null).await.expect("a picture");
        let picture = BASE64_STANDARD.decode(picture.as_str().expect("text")).expect("base64");
        std::fs::write(format!("{directory}/{name}.png"), picture).expect("a file");
    }

    /// Runs the body of a function in the page, and returns its result.
    pub(crate) async fn run(&self, script: &str, args: Json) -> Json {
        let body = json!({"script": script, "args": args});
        self.call("POST", "/execute/sync", &body).await.expect("the script runs")
    }

    /// Sends a command to the first element that a CSS selector matches.
    async fn command(&self, selector: &str, command: &str, body: &Json) -> Result<Json, String> {
        let wanted = json!({"using": "css selector", "value": selector});
        let element = self.call("POST", "/element", &wanted).await?;
        let id = element[ELEMENT].as_str().expect("the id of an element");
        let method = if body.is_null() { "GET" } else { "POST" };
        self.call(method, &format!("/element/{id}/{command}"), body).await
    }

    /// Clicks an element, as soon as it can be clicked.
    pub(crate) async fn click(&self, selector: &str) {
        let click = async || self.command(selector, "click", &json!({})).await;
        until(&format!("{selector} can be clicked"), click).await;
    }

    /// Replaces the text of a field, as soon as it can be used.
    pub(crate) async fn enter(&self, selector: &str, text: &str) {
        until(&format!("{selector} can be used"), async || {
            self.command(selector, "clear", &json!({})).await?;
            self.command(selector, "value", &json!({"text": text})).await
        })
        .await;
    }

    /// Waits until the visible text of any matching element contains `needle`, and returns all of
    /// that text.
    pub(crate) async fn until_shows(&self, selector: &str, needle: &str) -> String {
        until(&format!("{selector} shows {needle:?}"), async || {
            let wanted = json!({"using": "css selector", "value": selector});
            let elements = self.call("POST", "/elements", &wanted).await?;

            let mut others = Vec::new();
            for element in elements.as_array().expect("a list") {
                let id = element[ELEMENT].as_str().expect("the id of an element");
                let text = self.call("GET", &format!("/element/{id}/text"), &Json::Null).await?;
                let text = text.as_str().expect("text").to_owned();
                if text.contains(needle) {
                    return Ok(text);
                }
                others.push(text);
            }
            Err(format!("{others:?}"))
        })
        .await
    }

    /// Waits until a field has this value.
    pub(crate) async fn until_has(&self, selector: &str, value: &str) {
        until(&format!("{selector} has its value"), async || {
            let found = self.command(selector, "property/value", &Json::Null).await?;
            if found == value { Ok(()) } else { Err(found.to_string()) }
        })
        .await;
    }
}
