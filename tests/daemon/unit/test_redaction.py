"""The one redaction of text that leaves a job."""

import pytest

from rdzv.node.agent.model import Failure
from rdzv.node.connection import convert
from rendezvousd.app import event_log
from rendezvousd.common.redaction import secret_values, without_secrets
from rendezvousd.core.status.history import JobEvent, JobEventKind
from rendezvousd.engine.history import Recorded
from rendezvousd.http import shown

pytestmark = pytest.mark.smoke

ENVIRON = {
    "AWS_SECRET_ACCESS_KEY": "/made-up-bare",
    "TOKENIZER": "bert-base-uncased",
    "METRIC_KEY": "eval_loss",
    "RENDEZVOUSD_TOKEN_FILE": "/etc/rendezvousd",
}


@pytest.mark.parametrize(
    "text",
    [
        "403 for https://me:p@made-up@data.invalid/rows?token=made-up",
        "https://data.invalid/rows?X-Amz-Signature=made-up&sig=made-up",
        "the store refuses /made-up-bare",
        "token: Bearer made-up-1",
        "train.py --hub_token made-up --api-key=made-up",
        "Command '['login', '--password', 'made-up']' returned 1",
        "curl https://hooks.slack.com/services/made-up https://chat.invalid/api/webhooks/1/made-up",
    ],
)
def test_a_secret_is_removed_at_any_depth(text):
    cleaned = str(without_secrets({"rows": [(1, text)]}, secret_values(ENVIRON)))
    assert "[removed]" in cleaned
    assert "made-up" not in cleaned


def test_the_words_of_a_training_stay():
    text = "--tokenizer=bert-base-uncased --max_tokens=512 --use-token --lr 1 KeyError: 'eval_loss' in /etc/rendezvousd"
    assert without_secrets(text, secret_values(ENVIRON)) == text


def test_the_event_log_has_no_secret():
    event = JobEvent(kind=JobEventKind.ALERT, text="password=made-up")
    assert b'"password=[removed]"' in event_log.line(Recorded("job", "uid", 1, 0.0, event))


def test_the_secrets_of_a_node_do_not_reach_the_daemon(monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "made-up-bare")
    failure = Failure(
        rank=0,
        local_rank=0,
        ended_at=0.0,
        exit_code=1,
        signal=0,
        text="OSError: made-up-bare",
        preceding="made-up-bare",
    )
    sent = convert._failure_pb(failure, 0)
    assert (sent.text, sent.preceding) == ("OSError: [removed]", "[removed]")


@pytest.mark.parametrize(
    "words", ["--rdzv-conf=token_file=/etc/tok", "--eos_token=</s>", "--pad-token '<pad>'", "data.max_token_len=512"]
)
def test_ordinary_options_with_the_word_token_stay(words):
    assert without_secrets(words) == words


@pytest.mark.parametrize("name", ["SPLUNK_TOKEN", "--launchpad-token", "videos_token"])
def test_a_name_that_only_ends_like_a_special_token_is_a_secret(name):
    assert without_secrets(f"{name}=abc123") == f"{name}=[removed]"


# Of the arguments in each project's examples, those that come closest to a secret.
PUBLIC_SCRIPTS = {
    "diffusers": 'textual_inversion_sdxl.py --placeholder_token="<cat-toy>" --initializer_token="toy" --scale_lr',
    "fairseq": "fairseq-train data-bin/wikitext-103 --max-tokens 3072 --tokens-per-sample 3072",
    "LLaVA": "llava/train/train_mem.py --mm_use_im_patch_token False --report_to wandb",
    "Megatron-LM": "pretrain_gpt.py --moe-token-dispatcher-type alltoall --tokenizer-type Llama2Tokenizer",
    "nanoGPT": "train.py config/train_gpt2.py --wandb_log=True --wandb_run_name=gpt2-124M",
    "OpenRLHF": "-m openrlhf.cli.train_dpo --chosen_key chosen --rejected_key rejected --use_wandb True",
    "QLoRA": "qlora.py --model_name_or_path meta-llama/Llama-2-7b-hf --use_auth --max_new_tokens 32",
    "torchtitan": '--rdzv_endpoint="localhost:0" -m torchtitan.train --config llama3_debugmodel --training.steps 1',
    "TRL": "trl/scripts/sft.py --eos_token '<|im_end|>' --output_dir Qwen2-0.5B-SFT --push_to_hub",
    "verl": "-m verl.trainer.fsdp_sft_trainer data.prompt_key=extra_info data.prompt_dict_keys=['question']",
}
SECRETS = "--wandb_key {0} --secret_key={0} DB_PASS={0} --db.pass {0} --conf=token={0} --use_wandb {1} --my_key={1}"


@pytest.mark.parametrize("project", PUBLIC_SCRIPTS)
@pytest.mark.parametrize("form", [str, lambda command: str(command.split())], ids=["line", "list"])
def test_a_public_script_keeps_its_arguments_and_loses_its_secrets(project, form):
    command = f"{PUBLIC_SCRIPTS[project]} {SECRETS}"
    given = form(command.format("made-up", "0a" * 20))
    assert without_secrets(given) == form(command.format("[removed]", "[removed]"))


def test_settings_and_the_name_of_the_script_stay():
    text = (
        "--use-token hf_finetune_llama.py hf_pretrainingscript.py --mask_token_id=103 --total_tokens=10B "
        "-m hf_classification --no-python hf_classification.sh "
        "--tokens_per_batch=4M --out=hf_checkpoints_llama --second_pass=beam, a basic training, the forward pass: slow"
    )
    assert without_secrets(text) == text


def test_variables_are_known_by_the_same_names():
    environ = {"DB_PASS": "made-up-1", "PWD": "/home/somebody", "OLDPWD": "/home/other", "EOS_TOKEN": "<|endoftext|>"}
    assert secret_values(environ) == ["made-up-1"]


def test_the_page_has_no_secret_and_keeps_its_links():
    page = shown.encode({"job": {"id": "hf_llama3finetune", "cause": "403 for https://me:made-up@data.invalid"}})
    assert page == b'{"job":{"id":"hf_llama3finetune","cause":"403 for https://[removed]@data.invalid"}}'


def test_a_token_whose_name_goes_on_is_removed():
    assert without_secrets("--token_value=abcdefgh12 --num_pass 3") == "--token_value=[removed] --num_pass 3"
    assert secret_values({"GITHUB_TOKEN_RO": "abc-def-ghi"}) == ["abc-def-ghi"]


@pytest.mark.parametrize(
    "text",
    ["Unknown token: [MASK2]", "Unexpected token: else", "max_token=131072", "/runs/sk-learn-baseline-features/7b"],
)
def test_ordinary_words_stay(text):
    assert without_secrets(text) == text


@pytest.mark.parametrize(
    "text", ["Unknown token: {0}", "token=12345678{0}", "max_token={0}", "sk-{0}", "sk-ant-api03-{0}-AA", "sk-proj-{0}"]
)
def test_a_secret_among_such_words_is_removed(text):
    assert "Xq7" not in without_secrets(text.format("Xq7" * 8))
